# Keywords for the site's search, by page and by the anchor of a section. "" is a page's introduction.
# A keyword is a search that people type, in their own words. Give it only to the one section that
# answers it best. The order of its words and their endings do not matter. The list must not grow, and it holds no
# error messages of other deployment tools.

concepts/cluster.md:
  "": >-
    architecture, control plane, how mill works, components, does mill use docker
  the-leader: >-
    raft, quorum, consensus, master node, manager node
  services-and-tasks: >-
    service vs task, what is an allocation, what is a manifest

concepts/deploys.md:
  "": >-
    how deploys work, deploy lifecycle, deploy steps, atomic deploy, what happens during deploy, deploy order, hook
    order
  strategies: >-
    rolling update requirements

concepts/network-and-data.md:
  "": >-
    networking, network overview

concepts/sources.md:
  "": >-
    what is a source, staging vs preview, how gitops works
  what-is-in-git: >-
    what to commit, config as code, settings outside git

guides/ci.md:
  set-up: >-
    ci token, github actions secrets, runner cannot reach cluster
  the-workflow: >-
    github actions example, deploy.yml workflow, workflow yaml, fetch-depth, shallow clone rejected, everything
    up-to-date, github actions, ci, ci/cd, ci pipeline, continuous integration, github workflow, deploy from ci, deploy
    action, continuous deployment pipeline, deploy with github actions, deploy rails with github actions, github actions
    deploy without ssh, deploy on push with github actions, trigger deploy from ci without waiting, deploy subdirectory
    github actions, deploy different branch from ci, deploy staging branch, deploy from ci without app secrets, deploy
    specific branch from ci
  build-the-image-in-ci: >-
    ci image tag, docker build in pipeline, push image from ci, deploy image version from ci, deploy specific image tag
    version
  pull-requests: >-
    validate in ci

guides/database-upgrades.md:
  a-new-major-version-of-postgresql: >-
    upgrade postgres, postgres major version, pg_upgrade, pg:upgrade, postgres 18, database files are incompatible,
    upgrade database, change postgres version, upgrade postgres without losing data, upgrade postgres 16 to 17, data
    directory initialized by postgresql version not compatible

guides/databases-and-backups.md:
  create-a-postgresql-database: >-
    create database

guides/heroku.md:
  "": >-
    heroku, dokku, leave heroku, heroku alternative, import heroku app, switch from dokku, migrate rails app from
    heroku, move app off heroku

guides/image-updates.md:
  set-up-renovate: >-
    renovate, monitor docker image updates

guides/import.md:
  "": >-
    move from docker compose, compose migration guide, migrate existing stack
  resolve-each-todo: >-
    differences from compose, todo after import, compose vs mill
  import-a-postgresql-database: >-
    import database, import sql dump, pg_restore, postgres:import, pg:push, load dump, migrate existing data, pg_restore
    dump file, migrate heroku postgres database, import existing postgres database, import mysql dump, restore local
    dump to production, upload local database to server, load a plain .sql dump into my database

guides/load-balancer.md:
  a-tcp-balancer: >-
    proxy protocol, haproxy, layer 4 load balancer, nlb, send-proxy
  an-http-balancer: >-
    tls offloading, nginx in front, haproxy http mode, nginx upstream
  a-cdn: >-
    cdn, cloudfront, fastly, cloudflare ip ranges, bunny cdn

guides/lost-access.md:
  "": >-
    security incident
  check-what-she-did: >-
    token activity, investigate breach
  end-the-access: >-
    offboarding, employee left, stolen laptop, compromised token, leaked token
  change-the-backup-password: >-
    rotate backup password, backup password leaked, new restic password

guides/lost-data.md:
  get-one-dropped-table-back: >-
    restore single table, dropped table, partial restore, restore into second database, recover deleted rows
  what-a-dead-machine-loses: >-
    rpo, data loss window

guides/monorepo.md:
  deploy-the-apps-of-a-monorepo: >-
    monorepo, multiple apps one repository, shared package, pnpm workspace, turborepo, multiple dockerfiles, frontend
    and backend same repo, deploy two apps from same repo, several services in one repository
  roll-back-one-app: >-
    monorepo rollback
  test-each-app-separately: >-
    monorepo ci, monorepo tests, workflow per app
  what-a-source-for-each-app-costs: >-
    one source per app, broken app blocks others

guides/move-servers.md:
  join-and-leave: >-
    migrate server, move to new server, change hosting provider, switch vps, server migration, move to bigger server,
    transfer apps, migrate to new server, move to another host, move to another vps, migrate apps to another server,
    transfer installation, move server without downtime, migrate server without losing data, move everything to new vps,
    migrate to another server, move apps to new server
  test-a-providers-snapshot: >-
    clone server, boot snapshot copy, test vps snapshot

guides/remove-a-project.md:
  "": >-
    tear down stack, offboard client, compose down -v, remove everything of an app
  hand-over-the-data: >-
    client handover, export project data
  what-remains: >-
    leftovers after delete, gdpr erasure

guides/rollbacks-and-hotfixes.md:
  "": >-
    rollback tutorial, rollback or hotfix
  after-a-migration: >-
    alembic cannot locate revision

guides/rotation.md:
  change-the-password-with-a-restart: >-
    change database password, reset postgres password, alter role password, rotate database credentials,
    pg:credentials:rotate, password rotation, change postgres password, forgot postgres password
  afterwards: >-
    password authentication failed, postgres_password change no effect, old password after restore

guides/staging-and-production.md:
  "": >-
    staging tutorial, release workflow
  release-it-to-production: >-
    release to production, release button, ship to production

guides/unattended-install.md:
  "": >-
    unattended install, headless setup
  set-up-a-cluster-with-ansible: >-
    ansible, playbook, automate server setup, provision servers
  join-with-cloud-init: >-
    cloud-init, user data, cloud-config, auto join

guides/workers.md:
  add-a-worker-and-a-scheduler: >-
    worker, background jobs, background worker, sidekiq, celery, celery beat, queue worker, job queue, worker dyno,
    bullmq, solid queue, kamal roles, resque, laravel queue, run sidekiq with rails, run celery with django, worker
    without web server, deploy background worker without domain, sidekiq not starting, worker only no proxy
  what-mill-promises: >-
    running jobs during deploy, worker guarantees, finish job before restart, long-running jobs
  what-mill-cannot-promise: >-
    job runs twice, duplicate jobs, old and new workers overlap, beat intervals reset
  check-that-a-worker-stops-cleanly: >-
    test worker shutdown, worker killed mid job
  fix-a-dockerfile-that-loses-the-signal: >-
    sigterm not received, sigterm ignored, pid 1, exec form, shell form cmd, npm start signal, signal forwarding

index.md:
  start-here: >-
    getting started, tutorial, quick start, beginner, what is mill, introduction

reference/api.md:
  "": >-
    api, rest api, openapi, swagger, bearer token, api authentication, idempotency key, call mill from a container
  public-interfaces: >-
    python sdk, client library, api stability, backward compatibility
  endpoints: >-
    api endpoints, api routes, api reference
  alarms: >-
    alarm kinds, webhook payload, alert types
  errors: >-
    api errors, api rate limit, api status codes

reference/app-upgrades.md:
  upgrade-an-app-that-migrates-its-data: >-
    update third-party app, upgrade gitea
  run-a-setup-command-before-the-first-start: >-
    generate config before start, synapse, initialize volume, first run setup
  back-up-before-each-upgrade: >-
    backup before deploy, backup before update, pre-upgrade snapshot
  roll-back-an-upgrade-with-its-data: >-
    rollback with data, undo database upgrade, downgrade database, --with-data
  change-a-databases-major-version: >-
    upgrade mysql, upgrade mariadb, upgrade mongodb

reference/automation.md:
  deploy-from-a-ci-job: >-
    gitlab ci, gitlab-ci.yml, jenkins, circleci, bitbucket pipelines, woodpecker, drone, deploy from script,
    non-interactive deploy
  wait-until-a-commit-is-running: >-
    wait for deploy, block until deployed, fail ci if deploy fails
  plan-a-pull-request: >-
    pr plan, pull request diff, check before merge
  deploy-through-the-api: >-
    deploy hook url, deploy with curl, deploy api, trigger deploy, build hook, rebuild from cms, api scheduled tasks,
    scheduled tasks api, create and update cron jobs through the api, run management commands from inside container,
    management api, run management commands from inside an app container, trigger scheduled task now, run task now, api
    to list apps and change config, api restart app, api list apps, api environment variables, api run command

reference/backups.md:
  "": >-
    backup overview
  set-up-a-backup-store-on-s3-sftp-or-a-disk: >-
    s3 backup, s3, backup destination, backup storage, offsite backup, backblaze b2, cloudflare r2, minio backup, sftp,
    hetzner storage box, restic, encrypted backups, backup password, local backup, wasabi, backup to nas, s3 bucket
    permissions, iam policy, bucket lifecycle, bucket prefix, backup bucket prefix lifecycle, backup without s3, backup
    to local disk, where are backups stored, backup to another server
  back-up-a-database: >-
    database backup, postgres backup, mysql backup, mariadb backup, mongodb backup, scheduled backup, automatic backup,
    nightly backup, daily backup, backup schedule, pg:backups, manual backup, backup now, backup cron, mysqldump,
    database backup to s3, backup, back up postgres to s3, daily postgres backup, schedule pg_dump with cron, backup
    database without downtime, back up postgres volume, backup custom postgres image, back up all databases, clickhouse
    backup restore
  if-a-deploy-waits-for-a-backup-or-a-restore: >-
    deploy waits for backup, migration during backup, backup blocks deploy
  back-up-uploads-and-other-files: >-
    volume backup, file backup, backup uploads, sqlite backup, volume snapshot, backup media, backup pauses app,
    automatic volume backups, scheduled volume backup, back up volume to s3, back up sqlite database, backup without
    pausing app
  leave-data-out-of-the-backups: >-
    exclude from backup, disable backup, skip backup, no backup warning
  back-up-with-your-own-command: >-
    redis backup, custom backup command, backup script, rdb, restore_command
  choose-how-long-to-keep-backups: >-
    backup retention, delete old backups, backup rotation, number of backups, hourly backups, prune backups, hourly and
    daily backups
  check-that-backups-are-running: >-
    list backups, backup status, backup failed, last backup, backup history, backup alert, list backups api, last backup
    time, backups not running, scheduled backup did not run, notify when backup fails, scheduled backup missing, daily
    backup stopped running but manual backups work
  restore-a-backup: >-
    restore, restore backup, restore database, restore postgres, restore mysql, restore volume, pg:backups:restore, undo
    restore, recover database, restore older backup, deleted data, recover from backup, restore from s3, restore dump
    file, restore into another database, restore postgres from backup, restore postgres from s3, restore mysql from
    backup, restore yesterday's database backup, restore database backup
  if-the-volumes-machine-is-gone: >-
    database server died, restore on another node, lost volume, volume node dead
  if-the-dump-does-not-load: >-
    restore failed, restore sql error, dump errors
  if-the-disk-has-no-room-for-the-restored-copy: >-
    restore not enough space, restore disk full
  test-a-backup: >-
    verify backup, test restore, backup integrity, validate backup, check backup contents, empty backup, is my backup
    valid
  move-to-another-backup-store: >-
    change backup bucket, switch backup provider, change backup destination

reference/builds.md:
  build-an-image-from-a-dockerfile: >-
    dockerfile, build, docker build, build image, build from source, dockerfile deploy, build on server, buildkit,
    deploy without git, deploy zip, deploy without git repository
  choose-the-dockerfile-and-its-context: >-
    dockerfile path, dockerfile location, build context, multi-stage build, build target, base directory, root
    directory, custom dockerfile name, dockerfile not found, base directory subfolder, deploy subdirectory, build
    multiple images, several dockerfiles, build accessory
  add-apt-packages-to-an-image: >-
    install packages, system dependencies, aptfile, ffmpeg, imagemagick, apt-get install, customize build install extra
    packages, customize generated dockerfile, install apt packages, install apt package
  pass-build-arguments-and-secrets: >-
    build args, build secrets, build time variables, env during build, arg, npm token, private npm registry, private
    dependencies, secret in dockerfile, ssh key in build, ssh key in build private repository, ssh agent forwarding,
    private git dependency in build, private gems, environment variables not available in build, use environment
    variables in dockerfile, rails master key during build, github token in docker build, assets precompile fails,
    volume and database_url during build, env vars asset precompile, commit hash in dockerfile build, build arguments
  set-a-frontends-variables: >-
    next_public, vite env variables, frontend variable undefined, next.js build env
  read-the-log-of-a-build: >-
    build logs, build failed, deploy logs, build error, cancel build, build output, build stuck, logs of failed deploy,
    container logs after failed deploy, boot failure logs, view deployment logs, stop a build
  if-a-build-runs-out-of-memory-or-time: >-
    build out of memory, build timeout, build killed, javascript heap out of memory, build exit code 137, build memory
    limit, limit build cpu, build uses all cpu, build slows down apps, high cpu during build, server unresponsive during
    build, npm install killed, npm ci hangs, limit build resources, build freezes during deploy, build hangs, build
    memory requirements
  choose-the-build-server: >-
    build server, remote builder, dedicated build machine, concurrent builds, where builds run, builder label, separate
    build server
  build-for-arm: >-
    multi-arch, arm64 image, buildx, cross compile, multi-platform, build platform, amd64
  see-when-an-image-is-rebuilt: >-
    rebuilds every time, image not rebuilt, unnecessary rebuild, what triggers a build
  rebuild-without-the-cache: >-
    rebuild, no-cache, force rebuild, clean build, ps:rebuild, update base image, stale build, patch base image, build
    without cache, build no cache, always rebuild the image from scratch with --no-cache
  speed-up-builds-with-a-cache: >-
    build cache, slow build, layer caching, cache mount, faster builds, cache node_modules, clear build cache, purge
    build cache, cache-from, registry build cache, share build cache, docker build cache not used, npm install runs
    every build, deploy takes too long to build, multi-stage dockerfile rebuilds from scratch on every commit
  choose-the-files-that-a-build-sees: >-
    dockerignore, exclude files from build, file missing in build, copy failed not found, gitignored files, slugignore,
    .git directory in build, uncommitted changes, local changes not deployed commit
  use-git-submodules-and-git-lfs: >-
    submodules, lfs, large files in git, permission denied cloning submodules during deploy
  supported-dockerfile-features: >-
    dockerfile syntax, database during build, build network access, named build contexts, build cannot reach service,
    internal database url unreachable during next.js build

reference/cluster-backups.md:
  make-automatic-backups-of-the-whole-cluster: >-
    cluster backup, backup mill itself, backup configuration, backup secrets, instance backup, full server backup,
    backup everything, does cluster backup include volumes, does restore include images and volumes, back up all apps
    and data, which files to back up before reinstall, backup key file, export import apps new server, export import
    apps
  save-the-cluster-to-a-file: >-
    export cluster state, backup to file, backup passphrase, backup.key
  rebuild-a-cluster: >-
    init --restore, rebuild exit codes, resume rebuild
  if-a-volume-stays-held: >-
    volume held, held after restore
  if-the-lost-cluster-returns: >-
    old cluster came back, two clusters running
  restore-step-by-step: >-
    restore from file, clone cluster, copy of cluster, cluster paused
  back-up-images: >-
    image backup, registry backup, image missing after restore

reference/cluster-file.md:
  "": >-
    infrastructure as code, iac, cluster.mill, declarative settings, global configuration
  export-the-current-settings: >-
    export configuration, dump settings, show cluster settings
  write-a-cluster-file: >-
    cluster file example, cluster file syntax, cluster file attributes
  apply-a-cluster-file: >-
    cluster apply, cluster plan, apply settings
  resolve-drift-after-a-manual-change: >-
    configuration drift, drift alarm, --overwrite

reference/commands.md:
  which-cluster: >-
    contexts.toml, cli config file, mill_address, mill_token
  mcp: >-
    llm agent, ai assistant, claude, cursor, model context protocol, ai agent
  exit-codes: >-
    cli exit status, exit code 6, cli exit code, return code, exit status
  json-output: >-
    json, machine readable output, jq, scripting
  environment-variables: >-
    cli environment variables, no_color
  all-commands: >-
    cli, command list, cli reference, cheat sheet, command line
  mill-plan: >-
    diff, show pending changes, terraform plan, config diff
  mill-deploy: >-
    deploy command, deploy options, kamal deploy, docker compose up, manual deploy, remove orphans, mill deploy
  mill-deploys: >-
    list deploys, recent deploys, deploy id
  mill-spawn: >-
    run arbitrary image, temporary container, docker run --rm
  mill-kill: >-
    kill a run, stop running task, cancel cron run
  mill-top: >-
    top, htop, live resource usage
  mill-routes: >-
    app url, open app in browser, find address of app, list urls
  mill-nodes: >-
    list servers, list nodes, node status
  mill-images: >-
    list images
  mill-events: >-
    events, event log, docker events
  mill-login: >-
    login, cli login, authenticate cli, connect cli to server
  mill-logout: >-
    logout, sign out
  mill-whoami: >-
    current user, my role
  mill-git-list: >-
    list sources, connected repositories
  mill-secret-delete: >-
    delete secret, remove secret, unset secret
  mill-secret-get: >-
    read secret, reveal password, view generated password
  mill-secret-list: >-
    list secrets, show all secrets
  mill-version: >-
    version, check mill version, installed version
  mill-completion: >-
    zsh completion, autocomplete, tab completion, zsh, bash completion, fish

reference/containers.md:
  override-the-start-command: >-
    start command, entrypoint, cmd, command, custom command, multiple commands, chain commands, startup script, secret
    in command, secret in command arguments, variable in command, password as command line argument, expand environment
    variable in command, pass arguments to image, command line flags, container arguments, pass flags to container, use
    secret in accessory command
  run-several-programs-from-one-image: >-
    supervisord, two processes in one container, php-fpm, multiple web processes
  run-a-container-as-a-non-root-user: >-
    non-root container, run as user, harden container, read-only filesystem, cap_drop, user namespaces, do not run
    container as root, run app without root
  turn-off-sudo: >-
    sudo, no-new-privileges, setuid
  give-a-container-privileges: >-
    sys_admin, usb passthrough, fuse, privileged, cap_add, capabilities, devices, usb device, net_admin, /dev/net/tun,
    docker in docker
  allow-all-system-calls: >-
    puppeteer, headless chrome, seccomp, security_opt, chromium sandbox, io_uring, operation not permitted
  use-apparmor: >-
    apparmor, selinux, apparmor profile
  what-protects-a-container: >-
    container isolation, container security, container escape
  what-a-container-starts-with: >-
    default capabilities, umask, runtime defaults, hostname env variable

reference/databases.md:
  add-postgresql: >-
    recommended postgres settings, pg_isready, postgres production settings, postgres, postgresql, add postgres,
    postgres:create, heroku postgres, postgres accessory, postgres example, deploy postgres, run postgres in container,
    postgres with persistent volume, add postgres to my app
  add-mysql-or-mariadb: >-
    mysql, add mysql, mysql:create, sql_mode, mysql sql_mode, my.cnf, mysql charset, multiple databases in one mysql
    container, mariadb create database access denied root password, mariadb create database, log in to my mysql database
    as root, share one mysql between apps, mariadb, production mysql accessory
  add-mongodb: >-
    mongodb
  add-redis: >-
    redis, add redis, redis:create, redis_url, redis password, redis-cli, redis-cli password, noauth, requirepass, add
    redis to rails app, redis for sidekiq, run redis container, redis persistence, dedicated redis server, custom redis
    configuration, custom redis config
  use-sqlite: >-
    sqlite, sqlite volume, sqlite volume migrations
  connect-an-app-to-a-database: >-
    database_url, connection string, link database, postgres:link, database host, external database, managed database,
    rds, supabase, share database between apps, cannot connect to database, attach database, database connection
    refused, database hostname, database hostname getaddrinfo, getaddrinfo enotfound, eai_again, could not translate
    host name, cannot resolve database host, connect to another app's database, postgres:connect, connect app to
    postgres, connect app to mysql, connect app to mongodb, connect rails to postgres, connect django to postgres, app
    cannot connect to postgres, app cannot connect to mysql, postgres connection refused, postgres connection string,
    postgres internal url, use external postgres, connect to database without exposing port, database on different host
    private network, access database from another server, external mysql, database separate server, database name
    database.yml
  connect-to-a-database-from-your-computer: >-
    port forward, ssh tunnel, database gui, pgadmin, tableplus, dbeaver, datagrip, connect to postgres locally, database
    tunnel, access database from laptop, connect database remotely, remote database access, connect to postgres from
    laptop, connect to mysql from local machine, access database without exposing it, access postgres without public
    port, connect to production database locally, connect to postgres database from outside the server, tunnel to
    accessory, access database from outside the server
  make-a-database-public: >-
    expose database, expose postgres, public database, postgres:expose, expose redis, expose mysql, database ip
    whitelist, database ip allowlist, database port exposed on all interfaces, expose postgres to internet, expose
    database to internet, allow external connections to postgres, open port 5432, postgres publicly accessible, postgres
    public port, postgres external access
  export-a-dump: >-
    download backup, export database, pg_dump, database dump, postgres:export, pg:backups:download, export volume, sql
    dump, download postgres backup, export postgres database to file, export mysql database, dump postgres database to
    local machine, pg_dump to my computer, pg:pull, pull production database, local database copy, download database,
    heroku pg:pull pg:push equivalent
  configure-postgresql: >-
    postgresql.conf, max_connections, shared_buffers, pgvector, postgis, postgres extensions, init sql,
    docker-entrypoint-initdb.d, tune postgres, too many connections, custom postgres config file, run sql on first
    start, increase postgres connections, postgres settings, change work_mem and the connection limit in postgres,
    choose postgres version, postgres version
  share-a-database-server-between-apps: >-
    multiple databases, create database user, multiple databases one server, share a database server, create second
    database in postgres, separate database user per app, per-app database user, one mongodb multiple apps, shared
    postgres
  use-a-custom-postgresql-image: >-
    postgres init process
  encrypt-connections-to-postgresql: >-
    postgres ssl ca, postgres ssl, database tls, sslmode, encrypt database connection, encrypt postgres with ssl
  if-a-databases-first-start-is-interrupted: >-
    initdb interrupted, role does not exist, database does not exist, skipping initialization

reference/deploys.md:
  deploy-with-zero-downtime: >-
    zero downtime, no downtime, seamless deploy, deploy without interruption, preboot, hot swap, update my app, deploy
    new version, downtime during deploy, site down during deploy, avoid downtime, deploy without downtime, update app
    without downtime, deploy without dropping requests, zero downtime on single server, deploy a docker compose app
    without going down
  deploy-only-one-service: >-
    deploy single service, partial deploy, deploy one role, deploy specific service, update one container, deploy app
    without restarting database, deploy web but not worker, deploy without touching other services
  choose-a-strategy: >-
    blue green, rolling update, rolling deploy, deployment strategy, recreate, surge, max_parallel, batch size, stop old
    container first, boot limit, disable zero downtime, pause between batches, rolling deploy delay, update one at a
    time, pull image before stopping containers
  update-without-spare-capacity: >-
    max_unavailable, no room for deploy, deploy on full server, deploy refused capacity
  if-the-update-waits-for-a-slow-replica: >-
    rolling update stuck, rollout stalled
  deploy-a-service-that-has-a-volume: >-
    downtime with volume, stateful deploy, database downtime during deploy, sqlite zero downtime, sqlite deploy overlap,
    sqlite two containers, two writers during deploy, database locked during deploy
  deploy-workers-with-the-web-service: >-
    web and worker same image, worker start order, worker waits for web, add sidekiq worker same image, sidekiq worker
    not running
  run-a-canary-release: >-
    canary, traffic split, a/b testing, weighted routing, gradual rollout, percentage of traffic
  dry-run-rehearse-a-deploy: >-
    dry run, simulate deploy, what would change, test a deploy, preview changes before deploy, see changes without
    deploying, test deploy without applying
  follow-a-deploy: >-
    cancel deploy, deploy stuck, abort deploy, stop deployment, deploy progress, deploy status, deploy never finishes,
    deploy hangs, deploy does not finish, stop a running deploy
  run-several-deploys-at-once: >-
    deploy lock, release lock, kamal lock, unlock deploy, concurrent deploys, parallel deploys, deploy queue, deployment
    queued, waiting for another deploy, two deploys at same time
  restart-or-stop-a-service: >-
    restart, restart app, restart container, restart service, ps:restart, docker compose restart, restart dyno, reboot
    app, reboot database container, restart worker process, restart app without redeploy, restart without rebuilding,
    restart without downtime, restart postgres, restart sidekiq, stop, stop app, stop container, stop service, start
    app, pause app, ps:stop, docker compose stop, turn off app, pause workers, pause service, stop app without deleting
    it, temporarily disable app, start stopped app, remove worker role, permanently shut down workers while web stays
    up, stop and start one role on specific hosts, start only one role on specific hosts
  force-a-redeploy: >-
    redeploy, force deploy, force recreate, no changes, deploy without rebuild, nothing to deploy, redeploy same commit
  if-the-old-code-still-runs: >-
    changes not showing after deploy, deploy uses old code
  delete-an-app: >-
    remove app, destroy app, delete service, apps:destroy, undeploy, docker compose down, remove container, kamal
    remove, delete app and data, destroy project, delete project, remove app completely, remove service from config,
    orphaned container, delete old worker, remove service and data, remove old role, delete app leftover volumes, delete
    app
  shut-down-gracefully: >-
    graceful shutdown, sigterm, sigkill, stop_timeout, stop_grace_period, grace period, stop signal, kill timeout, drain
    sidekiq jobs on deploy, old instances are still stopping, let sidekiq finish before shutdown, wait before killing
    old container
  let-long-requests-and-websockets-finish: >-
    connection draining, drain timeout, in-flight requests, requests dropped during deploy, websocket disconnects on
    deploy, sigterm drain order, drain before sigterm

reference/dev.md:
  start-a-cluster: >-
    laptop, heroku local, try without a server, local development, run locally, mill dev, test locally, dev cluster,
    sandbox, try on laptop, minikube, run app locally
  deploy-your-changes-automatically: >-
    watch mode, hot reload, live reload, watch files, compose watch, redeploy on save
  reach-your-app: >-
    local cluster ports, localhost url, dev ports, open local app, port 4404
  simulate-the-failure-of-a-server: >-
    kill dev node, chaos testing, test failover, kill node
  stop-or-delete-the-cluster: >-
    stop local cluster, wipe local cluster, reset dev cluster, stop mill dev, clean up local cluster

reference/dns.md:
  point-a-domain-at-the-cluster: >-
    dns, dns records, a record, cname, point domain, dns setup, wildcard dns, round robin dns, apex domain, root domain,
    dns target, namecheap, route53, point domain to server ip, dns records for custom domain, which ip for dns record,
    nested subdomain base domain, nested base domain
  fail-over-with-a-floating-address: >-
    floating ip, virtual ip, keepalived, vrrp, ip failover, elastic ip, reserved ip
  run-behind-a-load-balancer-or-proxy: >-
    external load balancer, trusted proxies, behind proxy, hetzner load balancer, aws alb, digitalocean load balancer,
    nginx proxy manager, load balancer, behind nat, behind nginx, behind caddy, behind traefik, tls termination
  run-behind-cloudflares-proxy: >-
    cloudflare, cloudflare ssl, too many redirects, redirect loop, err_too_many_redirects, full strict, flexible ssl,
    orange cloud, cloudflare proxy, cloudflare 526, ssl error on preview multi-level subdomain, https for preview
    deployments on second-level subdomains, cloudflare proxy ssl
  check-a-nodes-health-from-a-load-balancer: >-
    load balancer health check, node health endpoint, target group health check, well-known mill health, proxy health
    endpoint
  use-a-cloudflare-tunnel: >-
    cloudflared, tunnel, no public ip, cgnat, expose home server, argo tunnel, cloudflared https, expose without public
    ip, expose app without opening ports, host app without port forwarding
  run-beside-another-web-server: >-
    port 80 already in use, apache, existing web server, existing nginx, port 443 conflict, address already in use,
    proxy to app outside mill, proxy to external server, route to host port, domain for existing docker container, nginx
    already running on server, install on server with nginx, keep nginx on port 80, use traefik in front of proxy,
    traefik in front, existing nginx server

reference/env-and-files.md:
  set-environment-variables: >-
    environment variables, env, env vars, config vars, config:set, config:unset, add env variable, change env variable,
    remove env variable, app settings, heroku config, app.json, pass environment variables to container, set env vars
    for rails app, environment variable not updated, environment variable not set in container, change env without
    rebuild, env storage location, set node_env once for all apps, update credentials without rebuilding image, config
    only deploy, deploy config change without rebuild
  load-variables-from-a-file: >-
    .env, dotenv, env file, load .env, import env file, bulk environment variables, load environment variables from
    file, use .env file in production, compose .env file, secrets file vs environment variable precedence, env file
    variables not reaching container
  write-special-characters-in-a-value: >-
    multiline env, special characters, escape $, newline in variable, private key in env, dollar in password, bcrypt
    hash, json secret, backslash disappears from environment variable value, json service account key env var
  read-the-predefined-variables: >-
    list env vars, show environment variables, printenv, built-in variables, port variable, $port, dyno metadata,
    config:show, mill_alloc, server hostname in container, app url env, app domain environment variable, preview url
    environment variable, per-host environment variables
  pass-the-git-commit-to-an-app: >-
    git sha env, source_commit, git_rev, kamal_version, commit hash in app, sentry release, heroku_slug_commit, app
    version in container, git commit sha variable
  share-configuration-between-apps: >-
    shared variables, global env vars, shared env, yaml anchors, include file, env groups, reuse config, avoid repeating
    env, share config between projects, manifest template
  set-a-containers-time-zone: >-
    timezone, tz, tzdata, localtime, wrong time in container, server timezone, change server time zone, dashboard
    timezone, ui shows utc, time zone of schedules
  mount-a-configuration-file: >-
    secret as file, docker secrets, /run/secrets, configmap, inline config file, service account json, credentials file,
    mount config file, file mount, mount single file, docker configs, mount nginx.conf, mounted config file permission
    denied, config file eacces, file mount owner, mounted file mode, chmod config file, mount nginx config into
    container, add config file without rebuilding image, secret in config file, config file for container, accessory
    secret file, mount pem files, uploaded file permissions
  use-a-file-from-the-repository: >-
    relative paths, include local file

reference/environments.md:
  add-a-staging-environment: >-
    staging, environments, multiple environments, create environment, test environment, qa environment, kamal
    destinations, uat, branch per environment, staging on same server, staging and production, dev staging prod, deploy
    develop branch to staging, deploy same app twice, staging without second server
  use-different-settings-in-staging-and-production: >-
    per environment config, environment specific variables, environment overrides, compose override file, fewer replicas
    in staging, mill_environment, staging env vars, cron runs in staging, service only in production, disable service in
    staging, conditional service, skip service in one environment, exclude accessory from staging, different env vars
    per environment, different environment variables for staging, do not run cron in staging, base config and
    environment config merge, base config file
  give-staging-its-own-domain: >-
    staging domain, staging subdomain, staging url, environment host, production_only
  protect-staging-with-a-password: >-
    basic auth staging, password protect staging, auth only in staging
  keep-productions-urls-out-of-staging: >-
    staging calls production, may lead to production, host rewriting
  give-staging-its-own-secrets: >-
    staging secrets, secrets per environment, share secret with staging, staging secret missing, separate secrets for
    staging and production, shared secrets across environments
  promote-an-image-from-staging-to-production: >-
    promote, promotion, pipelines:promote, build once, same image in production, promote build, release pipeline, heroku
    pipelines, image tag per environment
  seed-an-environment-with-productions-data: >-
    copy production database to staging, refresh staging data, sync staging database, pg:copy, anonymize data, clone
    database, restore into another environment, restore production backup to staging, copy postgres data to staging
  deploy-to-staging-by-hand: >-
    manual staging deploy, deploy -d staging, deploy to environment, local changes to staging, require explicit
    environment, require destination
  isolate-staging-from-production: >-
    environment isolation, separate staging cluster, staging separate server
  remove-an-environment: >-
    delete staging, delete environment, tear down staging

reference/forward-auth.md:
  protect-a-route: >-
    forward auth, forwardauth middleware, auth_request, sso for apps, login before app, auth proxy
  use-authelia: >-
    authelia, authelia sso, authelia forward auth
  use-tinyauth: >-
    tinyauth, simple login page
  use-oauth2-proxy: >-
    oauth2-proxy, google login for app, oauth protect app, oidc for app
  use-authentik: >-
    authentik, authentik outpost, authentik forward auth
  use-your-own-authentication-service: >-
    custom auth service, external authorization, ext_authz
  keep-clients-from-forging-identity-headers: >-
    remote-user header, header spoofing, bypass auth for path

reference/gates.md:
  "": >-
    gates, deploy conditions, deployment protection rules
  gate-a-source-from-its-first-commit: >-
    add source without deploying, add source suspended
  see-what-a-commit-waits-for: >-
    gated, gate closed, gate status, pending commit
  wait-for-ci-before-deploying: >-
    wait for ci, deploy after tests pass, required checks, status checks, only deploy green builds, block deploy on
    failing tests, skipped job blocks deploy, do not deploy if tests fail, wait for github actions before deploy, run
    tests before deploy
  use-workflows-with-path-filters: >-
    paths-filter, rules:changes, skipped workflow gate
  deploy-to-staging-first: >-
    staging before production, soak time, after staging gate, automatic promotion
  require-traffic-on-staging: >-
    after_requests, smoke test gate, minimum requests
  deploy-only-at-certain-times: >-
    deploy window, scheduled deploy, no friday deploys, office hours, deploy at night, business hours
  require-a-manual-approval: >-
    approval, approve deploy, approve release, sign off, confirm before production, manual gate, review before deploy
  release-the-commit-that-you-tested: >-
    release tested commit
  limit-who-may-approve: >-
    approvers, required reviewers, release manager
  protect-production-from-manual-deploys: >-
    protected environment, forbid manual deploy, lock down production, git only deploys, prevent accidental deploy
  skip-the-gates-in-an-emergency: >-
    bypass gates, skip ci checks, skip approval, break glass, deploy now
  set-gates-in-a-file-or-through-the-api: >-
    gates as code, gate block

reference/gitops.md:
  "": >-
    recommended deploy workflow, deployment workflow
  deploy-each-push-to-a-forge: >-
    auto deploy, github, gitlab, bitbucket, deploy on push, connect github, github integration, continuous deployment,
    deploy from repository, deploy on merge, polling interval, public repository, gitops, deploy from github without
    actions, auto deploy without ci, auto deploy without webhook, deploy when main branch changes
  deploy-with-git-push: >-
    git push, git remote, git push heroku main, git push dokku, push to deploy, push rejected, pre-receive hook
    declined, deploy without github, push local branch, hosted repository, does not appear to be a git repository
  if-the-repository-is-damaged: >-
    corrupt git repository, bad git object
  see-which-commit-is-deployed: >-
    current version, deployed commit, what is live, running version, sync status, out of sync, kamal app version, get
    deployed source code from server, recover deployed code, list recent deploys with commit id and message, which
    commit is deployed in each environment, show deployed commit
  deploy-a-specific-commit: >-
    pin commit, deploy sha, deploy particular revision, deploy specific version, deploy earlier commit
  deploy-only-when-certain-paths-change: >-
    watch paths, ignore paths, skip deploy for docs, only changed services, path filter
  find-out-why-a-commit-is-not-deployed: >-
    push does not deploy, auto deploy not working, changes not showing, commit not deployed, nothing happens after push,
    source failing, old version still running, deploy not triggered, latest commit not deployed, github push not
    triggering deploy, app not updated after push, new code not live
  retry-a-failed-deploy: >-
    retry, rerun deploy, empty commit, deploy same commit again, retry build
  pause-automatic-deploys: >-
    disable auto deploy, deploy freeze, code freeze, suspend source, resume deploys, block deploys, turn off auto
    deploy, manual deploy only, do not deploy on push, push without deploying, stop deploying every commit
  deploy-git-tags-as-releases: >-
    deploy on tag, semver, release tags, github releases, version tags
  deploy-new-images-automatically: >-
    watchtower, auto update images, image updater, follow tags, flux, watch registry, deploy on image push, auto update
    containers
  keep-the-manifests-in-their-own-repository: >-
    infrastructure repository, ops repo, manifests apart from code, separate config repository, config outside app repo,
    deploy from another repo
  change-the-branch-path-or-url-of-a-source: >-
    change branch, deploy branch, master instead of main, deploy different branch, change repository url, repository
    renamed, switch repository, manifest directory, deploy feature branch, deploy from a feature branch instead of main
  move-a-service-to-another-source: >-
    belongs to source, move app to another repo, split repository
  remove-a-source: >-
    disconnect repository, disconnect github, unlink repo, delete source

reference/glossary.md:
  "": >-
    terminology, definitions, vocabulary

reference/gpus.md:
  give-a-service-an-nvidia-gpu: >-
    gpu, nvidia, cuda, --gpus all, gpu passthrough, ollama, llm inference, machine learning, share gpu
  use-an-intel-or-amd-gpu: >-
    /dev/dri, vaapi, quick sync, hardware transcoding, intel gpu, amd gpu
  prepare-a-node: >-
    nvidia container toolkit, nvidia driver, nvidia-ctk, cdi, gpu server setup

reference/health-checks.md:
  add-an-http-health-check: >-
    health check, healthcheck, health endpoint, health check path, readiness probe, liveness probe, healthz, /up, health
    check interval, health check retries, checks file, health check without curl, health check different port, health
    check on another port, health check port, health check management port, rails health check path, change health check
    url, health check without database, http health check, deploy with health check, health check basic auth
  check-an-app-that-has-no-health-path: >-
    health check 301, health check 302, health check 401, health check 404, force_ssl health check, expected status
    code, no health endpoint, health check https redirect
  set-the-host-header-of-the-check: >-
    allowed_hosts, disallowedhost, blocked host, invalid http_host header, health check 400, config.hosts, host
    authorization
  check-health-with-a-command: >-
    worker health check, exec probe, health check script, health command, non-http health check, health check without
    http, health check without port, sidekiq health check, celery worker health check
  allow-for-a-slow-start: >-
    deploy timeout, slow startup, boot timeout, start_period, initial delay, readiness_delay, health check timeout,
    health deadline, slow boot, startup grace period, increase deploy timeout, app takes long to start, spring boot
    starts too slowly, wait longer before health check
  wait-for-a-database-to-finish-starting: >-
    startup probe, database not ready, postgres health check, database system is starting up, wait for postgres,
    database health check
  check-only-that-the-process-runs: >-
    skip health check, turn off health check, checks:disable, no health check, app without port, discord bot, telegram
    bot, deploy without health check, container without exposed port, run service without http server, disable health
    check
  find-out-why-a-health-check-fails: >-
    health check failing, never becomes healthy, container unhealthy, debug health check, crashes on startup, health
    check connection refused, health check not passing, deploy fails on health check, rails health check fails, app runs
    but is not healthy, intermittent health check failure
  unhealthy-replicas: >-
    traffic to unhealthy container, busy replica, remove replica from rotation
  restart-crashed-or-unhealthy-containers: >-
    restart policy, restart always, unless-stopped, auto restart, self healing, autoheal, restart on failure, max
    restarts, restart container when it crashes, restart app if health check fails, do not restart container, disable
    automatic restart, node process manager forever restart, automatically restart unhealthy app

reference/history.md:
  list-recent-changes: >-
    deploy history, release history, heroku releases, what changed, activity feed, who deployed, changelog of deploys,
    list past deployments with commit time and trigger
  find-out-who-changed-a-setting: >-
    blame, config history, previous env value, env change history
  see-what-ran-on-a-given-day: >-
    receipts, old deploys, deployed last month, past versions by date
  export-the-deploy-history-for-an-audit: >-
    compliance, soc 2, iso 27001, tamper proof, change management evidence
  read-the-audit-log: >-
    audit, kamal audit, who ran exec, audit log, audit trail, activity log, who did what, user activity, history of user
    actions and settings changes
  see-an-earlier-state-of-the-cluster: >-
    time travel, past cluster state, event history

reference/hotfixes.md:
  deploy-a-hotfix: >-
    hotfix, emergency fix, urgent fix, quick patch, deploy without commit, deploy local changes, bypass git, deploy
    --hold
  check-what-a-hotfix-ships: >-
    untracked files, dirty working tree
  if-someone-else-deploys-at-the-same-time: >-
    hotfix conflict, hotfix refused
  list-the-hotfixes: >-
    active hotfixes, manual changes
  keep-a-hotfix-until-git-has-the-fix: >-
    hotfix overwritten, push undoes manual deploy, hotfix hold
  end-a-hotfix: >-
    merge hotfix, commit hotfix, finish hotfix
  resolve-a-hotfix-after-a-squash-merge: >-
    squash merge, still held after merge
  discard-a-hotfix: >-
    undo hotfix, drop hotfix, return to git

reference/https.md:
  get-certificates-from-lets-encrypt: >-
    https, ssl, tls, letsencrypt, let's encrypt, enable https, ssl certificate, automatic ssl, free certificate, acme,
    letsencrypt:enable, certs:auto, letsencrypt staging, zerossl, certificate, tls version, certificates on multiple
    servers, certificates with multiple servers same domain, share certificates between nodes, add https to custom
    domain, add ssl to my app, https without certbot, https without nginx, deploy with ssl, run app with https, ssl with
    letsencrypt, https with let's encrypt, request certificate, separate certificate per domain, custom acme directory
    url, let's encrypt rate limit choose domains
  if-lets-encrypt-fails-to-issue-a-certificate: >-
    ssl not working, https not working, certificate error, acme challenge failed, certificate pending, connection is not
    private, err_cert_authority_invalid, untrusted certificate, invalid certificate, letsencrypt fails, self signed
    certificate error, too many certificates, too many certificates rate limit, certificate rate limit, letsencrypt rate
    limit, acme ratelimited, certificate not issued, no certificate for new domain, https not working on custom domain,
    browser says not secure, cloudflare acme challenge, let's encrypt 403
  redirect-http-to-https: >-
    force https, force ssl, http to https, ssl redirect, hsts, https only, strict-transport-security, disable https
    redirect, always use ssl, http not redirecting to https, do not redirect to https, cloudflare terminates ssl turn
    off https redirect, make my app available over https only
  serve-plain-http: >-
    disable ssl, disable tls, http only, no https, without certificate, ssl false, http only no https, deploy without
    ssl, run app without https, do not request certificate
  renew-a-certificate: >-
    ssl renewal, auto renew, certificate expired, force renewal, letsencrypt cron, certificate not renewing check
  let-only-this-cluster-order-certificates: >-
    caa record
  get-a-wildcard-certificate: >-
    wildcard ssl, dns challenge, dns-01, wildcard https, acme dns provider, cloudflare dns challenge, ssl for all
    subdomains, wildcard renewal fails, wildcard certificate letsencrypt, let's encrypt wildcard
  let-mill-answer-the-dns-challenge: >-
    dns-task, rfc 2136, nsupdate
  use-your-own-certificate: >-
    custom certificate, custom ssl, upload certificate, certs:add, cloudflare origin certificate, purchased certificate,
    pem file, bring your own certificate, ssl without letsencrypt, https without let's encrypt, use existing ssl
    certificate, wrong certificate served for www, wrong certificate www, www domain is served with another app's
    certificate, share proxy certificate files with the web container, different certificate per domain same app, second
    certificate, catch-all customer domains, share certificate between apps, share wildcard certificate across apps,
    custom certificate https not working, own ssl certificate
  renew-your-own-certificate: >-
    certbot, lego, replace certificate, certs:update, certbot deploy hook, certbot certificate files on server
  use-https-on-a-local-network: >-
    self-signed, local https, lan ssl, homelab https, mkcert, internal certificate, https without public domain, https
    without public ip, ssl for internal service
  serve-hundreds-of-domains: >-
    many domains, many certificates, domain limit
  give-each-tenant-a-domain: >-
    customer domains, multi-tenant domains, saas custom domains, white label, on-demand tls, customer custom domains,
    custom domains for users, add domain at runtime

reference/images.md:
  deploy-a-prebuilt-image: >-
    docker image, deploy image, existing image, public image, docker hub image, skip build, git:from-image, run a
    container, deploy specific image tag, public image without dockerfile, deploy without building, deploy image from
    docker hub, run nginx image, deploy image without git
  log-in-to-a-private-registry: >-
    registry, private registry, private image, registry credentials, docker login, ghcr, ecr, gitlab registry,
    unauthorized pull, image pull secret, registry_auth, artifact registry, azure container registry, harbor, insecure
    registry, self-signed registry, registry other than docker hub, registry without authentication, anonymous registry,
    registry without password, unauthenticated registry, _json_key, pull private image from github, cannot pull private
    image, private docker hub repository, ecr login github actions, .env file registry password
  deploy-a-tag-that-moves: >-
    latest tag, pull latest image, force pull, pull always, pull policy, same tag not updating, docker compose pull,
    image digest, update image, new image not pulled, deploy still uses old image, redeploy with same tag, github
    actions deploy new image
  avoid-docker-hubs-rate-limit: >-
    toomanyrequests, pull rate limit, registry mirror, pull-through cache, docker hub 429
  push-an-image-to-the-cluster: >-
    no registry, local image, upload image, docker save, image tarball, build locally, podman image, apple silicon,
    git:load-image, do i need a registry, deploy without docker hub, deploy local docker image, do not build on server,
    build image on laptop, deploy without docker, build and deploy separately uncommitted tag, separate build and
    deploy, avoid third party registry push directly to server, deploy prebuilt image without local docker, deploy
    without a registry
  push-with-a-registry-client: >-
    docker push, built-in registry, internal registry, self-hosted registry, container:push, skopeo, oci registry,
    private registry accessory
  free-disk-space: >-
    prune, docker system prune, prune images, docker cleanup, kamal prune, image retention, garbage collection, unused
    images, dangling images, automatic cleanup, delete image tag, clean up old images, docker images filling disk,
    delete old docker images, are previous images removed automatically after a deploy, overlay2 disk usage, build
    server cleanup, remove old containers, clean build cache

reference/import.md:
  convert-a-compose-file: >-
    docker compose, docker-compose.yml, compose, import compose, compose support, deploy compose file, migrate from
    compose, stack file, compose extends, multiple compose files, migrate from docker-compose, docker-compose file
  keep-passwords-out-of-the-manifest: >-
    import secrets, compose passwords, set-secrets.sh
  publish-ports-and-domains: >-
    import traefik labels, import domains
  convert-volumes-and-bind-mounts: >-
    compose volumes, import volumes, compose configs, anonymous volumes, compose bind mounts
  keep-the-names-that-services-use-for-each-other: >-
    container_name, compose links, network aliases, underscore in service name
  convert-health-checks-and-jobs: >-
    service_completed_successfully, compose profiles, compose healthcheck
  convert-other-settings: >-
    deploy.resources, group_add
  convert-placement-constraints: >-
    swarm constraints, deploy.placement, node.hostname
  convert-gpu-settings: >-
    compose gpu, runtime nvidia, device reservations
  convert-a-coolify-or-dokploy-template: >-
    coolify, dokploy, migrate from coolify, magic variables, service_fqdn, service_password, template.toml
  install-a-third-party-app-from-a-template: >-
    one-click, wordpress, app catalog, marketplace, service templates, app store, n8n, ghost, nextcloud, plausible,
    self-host third party app
  convert-a-kamal-configuration: >-
    kamal, migrate from kamal, config/deploy.yml, import kamal, mrsk, kamal equivalent

reference/ingress.md:
  "": >-
    reverse proxy, proxy, envoy, kamal-proxy, built-in proxy, routing
  add-a-domain: >-
    domain, add domain, custom domain, multiple domains, change domain, remove domain, subdomain, domains:add, virtual
    host, vhost, fqdn, proxy host, expose app to internet, list domains, domain name, multiple hosts for one app, domain
    alias, route hostname to service, make app publicly accessible, two domains for same app, expose service publicly,
    expose service to internet, public access to service, public domain for service, domain without port, point another
    external domain at the same app, multiple subdomains, route several subdomains to the same app, point several domain
    names at one application, app subdomain on local vm, vagrant subdomain, domain and port, two apps root domain and
    subdomain, root domain and subdomain
  set-the-port-of-a-service: >-
    port, app port, app_port, container port, change port, default port, port mapping, dockerfile expose, bind 0.0.0.0,
    ports:set, port environment variable, bind permission denied, bind permission denied port 80, privileged port, port
    below 1024, app listens on different port, app not on port 80, which port should app listen on, proxy to port 3000,
    container exposed port
  route-to-several-ports-of-a-container: >-
    multiple ports, two ports, second port, different port per domain, minio console port, expose two http ports through
    proxy, multiple ports different domains
  route-all-subdomains: >-
    wildcard domain, wildcard subdomain, catch-all domain, dynamic subdomains, tenant subdomains, hostregexp, route
    several subdomains to one app, app served on unknown domains, multiple certificates one app wildcard, restrict app
    to its hostname
  reach-an-app-without-a-domain: >-
    no domain, deploy without domain, default domain, generated domain, sslip.io, nip.io, default app url, access by ip,
    default site, unknown host default site, access app without domain name, open app by server ip and port, don't have
    a domain, disable virtual hosts, add domain later, default app catch-all host, proxy response unknown host, fixed
    port without domain, access app by ip address
  route-by-path: >-
    path routing, path prefix, subpath, strip prefix, subdirectory, subfolder, frontend and api same domain, nginx
    location, base path, trailing slash, two apps on same domain, multiple services one domain different paths, api path
    without subdomain, several apps on one domain
  redirect-requests: >-
    redirect, www redirect, www to non-www, apex to www, 301 redirect, permanent redirect, domain redirect, canonical
    domain, url forwarding, ssl certificate for www redirect, https redirect www to root domain, redirect old domain to
    new domain, domain with and without www, add www domain to app
  set-timeouts-upload-sizes-and-rate-limits: >-
    client_max_body_size, max upload size, 413 request entity too large, payload too large, large file upload, max body
    size, request timeout, proxy timeout, response timeout, proxy_read_timeout, increase timeout, rate limit, throttle
    requests, 429 too many requests, request buffering, ddos protection, increase nginx upload limit, cannot upload
    large files, nginx proxy timeout, long request times out, limit requests per ip, upload size limit
  set-headers: >-
    headers, cors, security headers, content security policy, csp, x-frame-options, add_header, remove header,
    access-control-allow-origin, proxy_set_header
  get-the-clients-ip-address: >-
    real ip, client ip, x-forwarded-for, x-real-ip, x-forwarded-proto, forward headers, remote address, wrong visitor
    ip, cf-connecting-ip, source ip, cloudflare real ip, app sees proxy ip not client ip, real ip behind load balancer,
    rails remote_ip wrong, x-forwarded-for trusted proxy
  use-sticky-sessions: >-
    sticky sessions, session affinity, ip_hash, session persistence, sticky cookie, logins break after scaling to
    several web containers
  compress-responses: >-
    gzip, brotli, compression, compress responses, content-encoding
  show-a-maintenance-page: >-
    maintenance mode, maintenance, maintenance:on, take site offline, under construction, downtime page, disable
    maintenance, put app in maintenance, maintenance page during migration
  show-a-custom-error-page: >-
    error pages, custom 502 page, custom 503 page, error_pages_path, branded error page
  serve-grpc: >-
    grpc, h2c, http2 backend, grpc proxy
  serve-websockets-and-event-streams: >-
    websocket, sse, action cable, socket.io, wss, websocket disconnects, django channels, phoenix liveview, long
    polling, streaming responses, disable gzip server-sent events, websocket not working behind proxy, websocket
    connection timeout, nginx websocket upgrade header, wss handshake 502, wss 502, laravel websockets, server-sent
    events
  offer-http3: >-
    http2, http3, quic
  serve-visitors-over-ipv6: >-
    ipv6, dual stack, aaaa record

reference/install.md:
  check-the-system-requirements: >-
    ubuntu, ubuntu 24.04, ubuntu 22.04, ubuntu support,
    ipv6 only server,
    requirements, minimum ram, supported os, hardware requirements, server size, raspberry pi, arm64 server, centos,
    fedora, rhel, rocky linux, supported distributions, prerequisites, container runtime, small vps, cpu architecture,
    server prerequisites, no root access, shared hosting, install on alpine, alpine linux server, arch linux, opensuse,
    nixos, synology, arm support, rootless deploy, nixos server, almalinux support
  install-on-a-debian-server: >-
    debian, deb package, apt install, lxc, proxmox, install with sudo, install without a domain
  install-beside-docker: >-
    run other docker containers on same server, unmanaged containers, existing docker installation, docker already
    installed, coexist with docker, run other docker containers alongside
  change-the-data-directory: >-
    data directory, data-root, move /var/lib/mill, second disk, storage location, block storage, separate data disk,
    volumes on external drive, volume on separate disk, database on another disk
  install-the-client: >-
    install cli, macos, mac, windows, wsl, homebrew, pipx, download cli, install on laptop
  install-without-the-package: >-
    pip install, virtualenv, manual installation, install systemd unit
  host-an-apt-repository: >-
    install script, curl install.sh, apt repo, package mirror
  install-security-updates: >-
    os updates, patch server, unattended upgrades, cve, apt upgrade, kernel update, mill auto update, runc
    vulnerability, apt upgrade downtime, server reboot without downtime, operating system updates
  upgrade-the-distribution: >-
    dist-upgrade, debian 12 to 13, upgrade os, trixie
  uninstall-mill: >-
    uninstall, remove mill, purge, remove everything, reinstall mill, factory reset, mill_purge, uninstall without
    deleting data, completely remove the tool from my server
  install-from-a-checkout-with-make: >-
    install from source, make install, compile mill

reference/language.md:
  "": >-
    manifest, manifest reference, config file format, hcl, app.mill, manifest syntax, yaml, comments in manifest, full
    example config, configuration reference
  check-and-format-a-manifest: >-
    validate, lint, check config, formatter, syntax check
  editor-support: >-
    vs code, syntax highlighting, vim, neovim, ide
  values: >-
    duration format, size units, string interpolation, heredoc, naming rules, data types
  service: >-
    service options, service attributes, working directory, workdir, tmpfs, init process, zombie processes, container
    hostname, supplementary groups
  build: >-
    build block, build attributes
  env: >-
    env block, env syntax, variable name with dots, reference service address
  health: >-
    health block, health attributes, tcp health check
  route: >-
    route block, route options, route attributes
  listen: >-
    listen block, listen attributes
  file: >-
    file block, file template, file mode, file owner
  sysctls: >-
    sysctl, kernel parameters, vm.max_map_count, somaxconn, vm.overcommit_memory
  ulimits-and-hosts: >-
    open files limit, file descriptors, ulimit, nofile, too many open files, extra_hosts, add-host, /etc/hosts, memlock
  volume: >-
    volume block, volume attributes
  backup: >-
    backup block, backup options, per-volume backup location
  task: >-
    task block, task attributes, task timeout, scheduled task timeout long running
  alarm: >-
    smtp settings, mattermost, alarm block, notification sender address
  log_export: >-
    log_export block, export only some logs
  secret: >-
    secret block, declare secret
  variables: >-
    manifest variables, --var, variable substitution, parameterize manifest, templating, image tag variable, use
    environment variables in config file, environment variables in manifest, read shell variables in manifest, host
    environment variable substitution, envsubst, interpolate env vars in config, pass variable to deploy command
  the-git-tag-and-the-commit-sha: >-
    git.commit, git.tag, image tagged with sha, short sha, git tag variable
  rules: >-
    which changes restart containers, dependency cycle
  errors: >-
    syntax error, unknown attribute, invalid manifest, parse error

reference/limits.md:
  what-mill-does-not-do: >-
    missing features, drawbacks, limitations, unsupported features, multi-tenancy
  missing-features-of-services: >-
    sidecar, pod, rootless, scheduled restart, nightly restart, restart my app automatically every hour, limit disk
    usage per container, container disk quota, disk io limit, multi-region, availability zones
  no-autoscaling: >-
    autoscaling, autoscale, scale on load, hpa, sleep idle app, wake on request, scheduled scaling, serverless, scale to
    zero
  no-swap: >-
    swap, swapfile, memswap_limit, swappiness
  no-gpu-metrics: >-
    monitor gpu usage, gpu metrics, nvidia-smi, dcgm
  no-commands-on-the-host: >-
    server exec, ssh to server, command aliases, host shell, run script on server, host cron job, cron on host
  missing-features-of-storage: >-
    mount s3 bucket, weekly backups, monthly backups, multiple backup schedules, two backup destinations, back up to
    several buckets
  no-database-failover: >-
    read replica, postgres replication, database failover, database high availability, replicated volumes, distributed
    storage, standby database, patroni, postgres high availability, database replication
  no-point-in-time-recovery: >-
    pitr, wal archiving, wal-g, pgbackrest, continuous backup, differential backup, deduplication, point in time
    recovery
  missing-features-of-the-network: >-
    url rewrite, regex redirect, x-request-start, request queue time, default headers, send mail from app, smtp relay,
    outgoing email, port 25 blocked, transactional email, mail server, block ip, ban ip, ip blacklist, waf, block bots,
    geo blocking, cipher suites, restart proxy, proxy reboot, reload nginx, restart traefik, restart envoy, pin proxy
    version, same domain different ports
  no-other-ports-for-the-ingress: >-
    change proxy port, change port 80, custom http port, http_port, non-standard https port, bind to specific ip, listen
    address, network interface, proxy listen ip
  no-client-certificates: >-
    mtls, mutual tls, client certificate, authenticated origin pulls, tls passthrough, accept only requests that come
    through cloudflare
  missing-features-of-deploys: >-
    skip deploy, skip a commit, skip ci, pr comment, local hooks, pre and post deploy hooks on host, build hooks
  missing-features-of-monitoring-and-access: >-
    custom alert rules, telegram, microsoft teams, pagerduty, status page, sentry, apm, new relic, error tracking,
    tracing, syslog, log driver, 2fa, mfa, monitor bandwidth per app, bandwidth monitoring
  no-plugins: >-
    terraform provider, dokku plugins, plugins, terraform, pulumi
  no-other-port-for-the-dashboard: >-
    dashboard port, close port 4400, change api port, hide dashboard
  cluster-and-containers: >-
    maximum nodes, max containers, max replicas, cluster size, pids limit
  run-more-than-100-containers-on-a-node: >-
    inotify, max_user_instances, hundreds of containers
  manifests: >-
    manifest too large, max file size manifest
  secrets-and-sources: >-
    secret size limit, repository size limit
  images-and-builds: >-
    build context too large, build limits, max image size, slug size, build context limit
  requests-to-services: >-
    max connections proxy, header size limit, request header too large, keep-alive timeout, concurrent connections, url
    length limit, upstream keepalive, upstream keep-alive, keepalive timeout, proxy reuse connections, proxy connection
    pooling, keepalive connections to backend, idle connection timeout
  retention: >-
    how long history kept, event retention, revisions kept

reference/machines.md:
  prepare-a-server: >-
    required ports, which ports to open, security group, port 4400, subnet conflict, cidr, ip range overlap, aws vpc
  open-the-firewall: >-
    firewall, ufw, iptables, firewalld, nftables, open ports, alongside docker, outbound traffic, container no internet,
    docker bypasses ufw, ufw ports still open, firewall port for dashboard, container cannot reach internet, mmillup,
    mill-mill, node tag in interface name, firewall ufw exposed ports, firewall server security
  create-a-cluster: >-
    init, initialize cluster, bootstrap server, swarm init, restart mill, restart agent, systemd service
  add-another-server: >-
    add server, add node, join cluster, join token, second server, remote server, worker node, add machine, swarm join,
    expand cluster, advertise address, nodes over vpn, multiple datacenters, do i need to install on every server
  set-up-a-node-in-a-script: >-
    non-interactive install, idempotent init, --if-needed, scripted join
  make-the-cluster-highly-available: >-
    high availability, ha, failover, redundancy, how many nodes, two node cluster, three nodes, single point of failure,
    voters and learners, keep app running if server fails, survive server failure
  drain-a-machine-for-maintenance: >-
    drain, cordon, server maintenance, evacuate node, undrain, move containers off server
  reboot-a-server: >-
    reboot, restart server, start on boot, autostart, after reboot, shutdown server, power off, apps down after restart,
    containers not starting after reboot, do apps restart after server reboot
  change-a-servers-ip-address: >-
    ip changed, new ip, change node address, update public ip
  restore-a-machine-from-a-disk-snapshot: >-
    vps snapshot, vm snapshot restore, provider backup, proxmox snapshot
  remove-a-server: >-
    remove node, delete server, leave cluster, decommission, downsize cluster
  replace-a-dead-machine: >-
    replace server, remove dead node, force remove node, hardware failure
  upgrade-mill: >-
    upgrade, update, upgrade mill, update mill, self update, latest mill version, different versions warning, upgrade
    containerd, upgrade without downtime, does upgrading affect running apps, upgrade restarts apps, is upgrading safe,
    upgrade to specific version, pin mill version, install specific mill version, choose mill version, rerun installer
    keep apps and data, rerun installer, update not working, recover from failed upgrade, failed upgrade reinstall keep
    data
  go-back-to-the-previous-version: >-
    downgrade mill, downgrade, older mill version, revert mill upgrade, downgrade to previous version
  diagnose-a-faulty-node: >-
    mtu, nodes cannot communicate, large responses hang, node lagging, cross-node network broken, node unhealthy
  if-a-node-is-suspect: >-
    suspect node, node not getting containers
  if-a-clock-is-wrong: >-
    ntp, clock skew, time sync, clock drift, wrong server time

reference/monitoring.md:
  "": >-
    monitoring, observability
  list-current-problems: >-
    alarms, active alerts, alert severity, cluster health
  send-notifications: >-
    notifications, alerts, slack, discord, email alerts, ntfy, webhook notification, test notification, alert when down,
    crash alert, failed deploy alert, send email when app crashes, notify slack when deploy fails, not receiving alerts
  monitor-uptime-from-outside: >-
    uptime monitoring, uptime kuma, external monitor, heartbeat, dead man switch, healthchecks.io
  get-a-notification-for-each-deploy: >-
    deploy notification, slack on deploy, release notification, announce deploys, deploy success message
  silence-an-alarm: >-
    mute alerts, snooze, disable notifications, acknowledge alert
  get-one-message-for-one-cause: >-
    too many alerts, group alerts, alert noise
  get-alerts-for-http-errors: >-
    error rate alert, 5xx alert, error threshold
  get-warned-before-a-disk-or-memory-is-full: >-
    disk space alert, low disk warning, memory alert, disk usage threshold, inodes, disk monitoring, resource alerts
  get-warned-before-something-expires: >-
    certificate expiry alert, ssl expiry date, token expiry warning
  clear-an-alarm-that-does-not-end: >-
    alarm stuck, dismiss alert, resolve alarm
  collect-metrics-with-prometheus: >-
    metrics, prometheus, metrics endpoint, exporter, cadvisor, node exporter, metric names, monitor response times,
    monitor cpu with prometheus
  collect-an-apps-own-metrics: >-
    custom metrics, scrape app metrics
  read-the-access-log: >-
    access logs, request logs, http logs, proxy logs, nginx logs, router logs, traffic logs, request id, slow request
    log, proxy logging configuration, proxy access logs retention
  export-logs: >-
    log drain, ship logs, loki, datadog, papertrail, centralized logging, opentelemetry, otlp, log forwarding, vector,
    victorialogs, better stack, elasticsearch logs, send logs to external service, external logging, new relic logs,
    axiom, log aggregation
  if-logs-do-not-arrive: >-
    log drain not working, missing exported logs, remove log drain
  see-metrics: >-
    grafana, grafana dashboard, scrape config, prometheus.yml

reference/networking.md:
  connect-one-service-to-another: >-
    service discovery, internal networking, container to container, internal url, internal hostname, call another
    service, link containers, connect to redis, service to service, connection refused between containers, apps talk to
    each other, connect app to redis, connect frontend to backend, call api without public url, connect containers
    without exposing ports, container cannot reach another container, stable container name, internal process address,
    container networking, connect containers across servers, containers on different servers, communication between
    services
  look-up-a-service-in-dns: >-
    internal dns, container dns, could not resolve host, host not found in upstream, srv records,
    network alias, service resolve its own hostname, resolve own hostname, container reach itself, call
    own service by name, custom dns server, resolv.conf, change nameserver
  start-a-service-after-its-dependencies: >-
    depends_on, startup order, service dependencies, wait for another service, service_healthy, boot order, wait-for-it,
    start order after reboot, start app after postgres, app starts before database, start redis before app
  isolate-services-in-a-private-network: >-
    network isolation, isolate apps, private network, network policy, separate networks, block traffic between services,
    prevent apps from talking to each other, database not reachable by other apps
  reach-the-host-from-a-container: >-
    host.docker.internal, host-gateway, localhost from container, database on host, reach host service, 172.17.0.1,
    connect to host from container, connect to existing docker container, container outside mill, connect to postgres on
    host, connect to mysql on host, container cannot reach localhost
  connect-to-an-outside-service: >-
    static outbound ip, outbound ip, egress ip
  reach-a-single-replica: >-
    replica addresses, peer discovery, stable container hostname, reach container by hostname from host, container
    hostname resolution

reference/new.md:
  deploy-an-app-without-a-dockerfile: >-
    rails, django, next.js, nextjs, node.js, python app, go app, express, fastapi, nuxt, sveltekit, ruby app, no
    dockerfile, generate dockerfile, scaffold, detect framework, kamal init, generate manifest, bun, flask, deploy rails
    app with postgres, deploy django app with postgres, deploy node app with postgres, deploy app without docker, don't
    have a dockerfile
  deploy-an-app-in-another-language: >-
    php, laravel, java, spring boot, symfony, rust, elixir, phoenix, .net, dotnet, deno, supported languages
  choose-the-languages-version: >-
    node version, python version, ruby version, go version, runtime.txt, nvmrc, tool-versions, runtime version, engines,
    select node 24 for the automatic build
  generate-the-databases-of-an-app: >-
    database, add database, addons, database plugin, datastore, provision database, production database as accessory,
    switch from sqlite to postgres, sqlite to postgres
  convert-a-procfile: >-
    procfile, process types, dyno types, multiple processes, procfile release
  configure-gunicorn: >-
    gunicorn, wsgi, gunicorn workers, gunicorn threads
  review-the-production-defaults-of-your-framework: >-
    node_env, collectstatic, proxyfix, uvicorn, streamlit, gradio, pythonunbuffered, framework defaults, supported
    frameworks
  check-that-your-database-driver-is-tested: >-
    database drivers, supported orm, allowpublickeyretrieval
  start-from-a-compose-file-for-development: >-
    dev compose file, development dockerfile, mailpit
  finish-what-mill-cannot-detect: >-
    framework not detected, todo in app.mill, wrong detection

reference/operations.md:
  see-what-is-running: >-
    status, list apps, docker ps, list containers, ps, app status, apps:list, what is running, list services, container
    status, restart count, check if app is running, list all deployed apps, status overview all apps and servers, status
    overview, list ports in use
  read-logs: >-
    logs, view logs, tail logs, app logs, container logs, docker logs, follow logs, grep logs, live logs, crash logs,
    database logs, stdout, logs empty, error logs, worker logs, filter logs, write logs to a file, save logs, download
    logs, view rails logs, view postgres logs, logs of crashed container, logs of stopped container, full container log,
    logs not showing, keep logs across deploys, log history, logs delayed not real time, logs buffered
  how-long-logs-are-kept: >-
    logrotate, log size, max-size, log retention, how long logs kept, clear logs, limit docker log size, delete old
    container logs, keep logs longer, where are app log files on server, log file location, log rotation
  open-a-shell-or-run-a-command-in-a-container: >-
    shell, exec, ssh into container, docker exec, bash, enter container, app exec, ps:exec, interactive shell, root
    shell, debug container, browse container files, attach, terminal, run command in running container, log in to
    container, shell access without ssh, apt gives permission denied inside the container
  copy-files-to-or-from-a-container: >-
    docker cp, copy files, scp, upload file to container, download file from container, copy into volume, rsync,
    transfer files, file manager, file browser, browse files, edit file in container, ftp access, copy file from host to
    container, upload files to volume, download file from volume, browse files in container, upload files to persistent
    storage, put files into volume
  reach-a-cluster-through-an-ssh-bastion: >-
    bastion, jump host, proxyjump, ssh proxy, servers without public ip, servers in private network
  switch-between-several-clusters: >-
    context, multiple clusters, switch cluster, kubeconfig, cli profiles
  use-an-outgoing-http-proxy: >-
    http_proxy, corporate proxy, no_proxy, outbound proxy
  trust-a-private-ca: >-
    custom ca, certificate signed by unknown authority, trust root certificate, git self-signed certificate, gitlab
    self-signed certificate, x509 unknown authority, git certificate verify failed, trust internal ca
  run-without-internet-access: >-
    air-gapped, offline, no internet, isolated environment
  find-mills-own-logs-and-files: >-
    agent logs, journalctl, daemon logs, system logs, /var/lib/mill, directory layout, envoy logs, mill server logs
  open-a-rails-django-or-database-console: >-
    manage.py shell, interactive console, psql console, irb, console, rails console, django shell, psql, database
    console, pg:psql, mysql shell, artisan tinker, repl, run sql query, dbconsole, dokku postgres:connect, run rails
    console in production, open postgres shell, run psql in database container
  find-an-old-error: >-
    old logs, logs of previous deploy, yesterday's logs, historical logs, find stack trace

reference/other-tools.md:
  docker: >-
    podman, rootless podman, is docker required, do i need to install docker, install docker, install as docker
    container, install with docker, run mill as docker image
  options-of-docker-run: >-
    shm size, /dev/shm, custom docker arguments, docker options, docker-options:add, shm_size, container labels, docker
    run flags, docker run options add-host, extra docker run arguments
  docker-networks: >-
    docker network, network_mode host, host networking, external network, bridge network, compose networks,
    network:create, predefined network, overlay network across servers, custom subnet static container ip, static
    container ip, shared network between services, accessory host network mode, 127.0.0.11, nginx resolver
  a-dockerfiles-healthcheck: >-
    docker healthcheck, healthcheck instruction, healthcheck ignored
  the-docker-socket: >-
    docker.sock, docker socket, portainer, dozzle, docker remote api, mount docker socket
  kamal-dokku-and-heroku: >-
    github app
  commands: >-
    command equivalents, kamal commands, dokku commands
  accessories-and-roles: >-
    accessory, is a web role required, custom role names, name roles freely without having one called web, sidecar
    health check, share service between roles, accessory domain, accessory proxy, accessory port, accessory host,
    restart accessory, reboot accessory, accessory health check, accessory env
  ssh-access: >-
    ssh user, ssh key, ssh port, deploy user, non-root deploy, is ssh required, different ssh port per server, custom
    ssh port, ssh config, non-root user sudo, ubuntu user, no root login, install without root, disable root login, run
    cli in docker ssh agent, ssh agent docker, ssh key path, deploy from another computer, 1password ssh agent, ssh
    agent, where are app files, app files on server, app directory, ssh authentication, deploy as a non-root user
  buildpacks: >-
    buildpacks, nixpacks, railpack, herokuish, paketo, cloud native buildpacks, custom buildpack
  kubernetes-and-docker-swarm: >-
    kubernetes, docker swarm, k3s, k8s, helm, run app on multiple servers swarm
  nginx-traefik-and-caddy: >-
    traefik labels, traefik, nginx, caddy, caddyfile, custom nginx config, nginx.conf.sigil, traefik middleware, proxy
    configuration, nginx template, envoy config

reference/placement.md:
  set-cpu-and-memory-limits: >-
    memory limit, cpu limit, resource limits, increase memory, ram, mem_limit, dyno size, vertical scaling,
    resource:limit, default memory, cpus, resources, give postgres more memory, container without memory limit, limit
    cpu usage of app, limit memory usage of app, app uses all cpu, set how much memory an app's container gets
  let-a-container-borrow-memory: >-
    memory_max, memory reservation, soft memory limit, burst memory, oom killer order
  check-the-capacity-of-the-nodes: >-
    not enough capacity, insufficient memory, does not fit, free capacity, how many apps fit, capacity planning, cannot
    place container, memory and disk overhead, container overhead
  run-several-apps-on-one-server: >-
    multiple apps, several sites one vps, host multiple websites, two apps same port, second app, single server many
    apps, share proxy between apps, multiple apps different domains one server, multiple apps on one server
  scale-a-service: >-
    scale, replicas, ps:scale, scale up, scale down, number of containers, more dynos, scale workers, multiple
    instances, formation, multiple replicas on one server, several containers on one host, multiple workers per server,
    run two copies of app, run more sidekiq workers, add more web containers, worker replicas count
  spread-a-service-over-several-servers: >-
    horizontal scaling, multi server, load balancing, spread replicas, scale out, anti-affinity, rebalance containers,
    distribute traffic, multiple servers, multiple hosts, ssl on multiple servers, run same app on two servers, load
    balance without external load balancer, deploy to remote servers setup
  run-a-service-on-a-specific-server: >-
    pin to node, node labels, server roles, placement constraints, node selector, node affinity, dedicated database
    server, dedicated worker server, host tags, choose server, database on separate server, run postgres on separate
    server, run workers on different server, web and database on different servers
  run-a-service-on-every-node: >-
    daemonset, global mode, per_node, one per server, agent on all servers
  run-a-singleton: >-
    only one instance, never run twice, single instance, exactly one scheduler, clock process, bot runs twice, stop old
    worker first, stop old worker before starting new, worker must not overlap
  mount-a-host-directory: >-
    bind mount, host path, host folder, nfs, nas, smb, cifs, mount external disk, directory mount, media library,
    network storage, host path volume, mount host folder as volume, access host files from container, volume mount not
    taking effect, storage mount empty, store persistent service data on an nfs share, external docker volume driver,
    external volume driver

reference/previews.md:
  deploy-a-preview-for-each-branch: >-
    review apps, preview, preview deployments, pr preview, preview environments, ephemeral environments, merge request
    preview, feature branch url, preview url, limit previews, preview lifetime, branch subdomain, pull request
    environment, branch deployments, deploy every pull request, deploy feature branch to subdomain, temporary
    environment per branch, preview deployments private repo deploy key, preview tutorial, previews step by step
  adapt-the-app-to-a-preview: >-
    preview env vars, detect preview, mill_preview, branch name variable, cron in previews, different variables for
    previews, preview environment variables, override variable in preview, review app env variables setup script, review
    app variables, environment variables for preview deployments, next_public variables are missing in preview builds,
    preview service names
  choose-a-previews-database-contents: >-
    preview database, review app data, empty preview database, production data in preview, database branching
  let-previews-use-secrets: >-
    preview secrets, preview missing secret, review app credentials
  protect-previews-with-a-password: >-
    preview basic auth, private previews, preview login
  preview-code-from-a-fork: >-
    fork pull request, external contributor, untrusted pr
  remove-a-preview: >-
    delete review app, preview cleanup, disable previews, preview disappeared, turn off previews, preview after merge,
    closed pull request
  bisect-find-the-first-bad-commit: >-
    bisect, which commit broke, find regression

reference/projects.md:
  put-a-stack-in-a-project: >-
    project, namespace, group services, compose project name, create project, name suffix, organize apps
  use-short-names-in-commands: >-
    omit suffix, filter by project, project logs
  share-a-secret-or-a-volume-between-projects: >-
    global_secrets, global_volumes, shared secret, share database between projects, cross project access, share registry
    login, shared secrets across apps
  limit-a-token-or-a-source-to-a-project: >-
    project token, project permissions, project scoped access, share server between teams, multiple teams, multiple
    teams same server
  allow-a-volume-or-a-secret-for-a-limited-source: >-
    secret has another owner, volume has another owner
  change-the-project-of-a-running-stack: >-
    rename project, move app to project, change project name
  clone-an-app: >-
    duplicate app, copy app, apps:clone, fork app, clone project
  if-two-stacks-use-the-same-name: >-
    name conflict, name collision, duplicate service name, deploy replaced other app
  run-two-stacks-side-by-side: >-
    two compose stacks, two databases same name, multiple projects, stacks side by side
  fit-them-into-the-memory: >-
    overcommit memory, many small apps, idle apps memory, small vps many apps

reference/raw-ports.md:
  publish-a-tcp-port: >-
    expose port, publish port, tcp port, tcp proxy, host port, non-http service, mqtt, minecraft, gitea ssh port,
    compose ports, port range, expose port without proxy, expose tcp port to internet, map host port to container port,
    expose port without http, database connection closed long query timeout, database connection timeout, expose several
    ports from one container, route tcp traffic by hostname, disable proxy publish port, raw ports
  publish-a-udp-port: >-
    udp, game server
  limit-a-port-to-some-clients: >-
    public port, ip allowlist tcp port, restrict port by ip, bind port to localhost, publish port on 127.0.0.1, bind
    port to private ip

reference/repositories.md:
  connect-a-private-repository: >-
    private repo, deploy key, personal access token, git credentials, git authentication failed, known_hosts, azure
    devops, repository not found, git ssh key, gitlab deploy key, deploy from private github repo, cannot clone private
    repository, private gitlab repository access, permission denied publickey, host key verification failed
  connect-gitea-or-forgejo: >-
    gitea, forgejo, codeberg, self-hosted git, gitea integration
  deploy-at-once-with-a-webhook: >-
    webhook, github webhook, gitlab webhook, webhook secret, webhook url, webhook 401, webhook not working, instant
    deploy, auto deploy with webhook
  show-the-deploy-status-on-a-commit: >-
    commit status, github deployment status, forge token, green check, report status to github
  require-signed-commits: >-
    gpg, commit signature, verify commits, allowed_signers
  refuse-force-pushes: >-
    force push, rewritten history, non-fast-forward
  keep-fetches-small: >-
    large repository, slow git clone, git cache, partial clone

reference/rollbacks.md:
  roll-back-a-service-to-the-previous-version: >-
    rollback, roll back, undo deploy, previous version, revert deploy, go back, kamal rollback, heroku rollback, list
    revisions, rollback to specific version, downgrade app, restore old version, retain_containers, how many versions
    are kept, go back to previous version, undo release, rollback without rebuilding, redeploy previous image, deploy
    older version of app
  roll-back-but-keep-a-new-domain: >-
    keep-routes, rollback removed domain
  roll-back-a-commit: >-
    git rollback, rollback release, rollback all services, undo bad commit, previous commit, revert commit
  undo-a-migration: >-
    rollback migration, undo migration, revert migration, db:rollback, rollback database schema, down migration, does
    rollback undo migrations, roll back rails migration, rollback after database migration, reverse django migration
  deploy-again-after-a-rollback: >-
    held, source is held, end hold, release hold, push ignored after rollback, resume after rollback
  cancel-the-deploy-of-a-commit: >-
    cancel --hold, stop bad commit, rollback during deploy
  if-a-deploy-fails: >-
    rollback on failure, failed deploy keeps old version, rolled back nothing changed, clean up failed deploy, leftover
    container after failed deploy, failed deploy left container running, remove failed release, remove failed accessory
    container, remove accessory container
  roll-back-automatically-after-a-deploy: >-
    automatic rollback, auto rollback, watch, rollback on crash, crash after deploy, watch period
  check-the-result-of-a-watch: >-
    watch interrupted, watch passed, watch status
  roll-back-on-http-errors: >-
    watch_errors, error rate rollback, rollback on 500, 5xx after deploy
  keep-the-old-version-running-during-the-watch: >-
    standby, old container still running, two versions running, old container takes jobs, previous version keeps
    processing jobs after a deploy
  if-the-old-image-does-not-start: >-
    roll forward, down after rollback, old version cannot read data

reference/route-access.md:
  protect-a-site-with-a-password: >-
    basic auth, password protect, htpasswd, http auth, protect admin path, authentication, basic auth internal traffic,
    password protect staging site, staging basic auth, nginx basic auth
  admit-only-some-ip-addresses: >-
    ip whitelist, ip allowlist, restrict by ip, office ip only, 403 forbidden, basic auth bypass for ip, allow only
    certain ip addresses
  open-a-service-only-to-a-vpn: >-
    internal service, private service, tailscale, vpn, internal only app, not public, disable proxy, intranet, hide from
    internet, internal service not exposed to internet, app not exposed to internet, do not expose service publicly,
    don't expose app, service without public access, service without public domain, service without a route, keep
    database private, database not exposed to internet, postgres not publicly accessible, backend not reachable from
    outside, app not reachable on localhost port, localhost only, bind app to localhost only, keep service private

reference/secrets.md:
  store-a-secret: >-
    secrets, secret management, kamal secrets, print secrets, show secret value, where to store secret values, add
    secret, set secret, create secret, secret environment variable, password in env, use secret in manifest, rails
    master key, pass api key to app, store api key for app, secrets not in git, keep passwords out of git, secrets
    without committing them
  generate-a-password-or-key: >-
    generate secret, random password, secret_key_base, django secret_key, openssl rand, random string, jwt secret,
    hex key
  replace-a-generated-secret: >-
    regenerate secret
  keep-encrypted-secrets-in-git-with-sops: >-
    sops, age, encrypted secrets, secrets in git, sealed secrets, commit secrets, age key, kms
  use-other-file-formats-with-sops: >-
    encrypted .env, sops dotenv, sops json, encrypt key file
  if-a-file-cannot-be-decrypted: >-
    cannot decrypt, mac mismatch, sops error, wrong age key
  change-a-secret-in-git: >-
    sops edit, restore old secret, keep-secrets, rotate sops secret
  move-a-secret-into-or-out-of-git: >-
    secret set rejected, secret owned by source, migrate secret to sops
  use-secrets-in-manual-deploys-and-previews: >-
    sops manual deploy, sops in previews
  keep-secrets-out-of-logs-and-messages: >-
    mask secrets, redact, password in logs, hide secrets, secrets in build logs, mask build secrets
  import-many-secrets: >-
    bulk secrets, secrets from dotenv
  export-all-secrets: >-
    export secrets, config:export, export .env
  copy-secrets-from-a-password-manager: >-
    1password, hashicorp vault, bitwarden, doppler, infisical, aws secrets manager, external secrets, lastpass, secret
    adapter, sync secrets, secrets when running mill in docker
  if-a-secret-is-not-found: >-
    secret not found in github actions, secrets precedence, missing secret, secret is empty, secret not found
  "": >-
    credentials, sensitive values, where to keep passwords
  change-a-stored-secret: >-
    update secret, change secret, rotate secret, rotate api key, secret not updated, old secret still used, outdated
    secret, reload secrets, change secret without redeploy, new secret not picked up, change third-party api key

reference/security.md:
  "": >-
    security, security model
  give-a-teammate-access: >-
    add user, invite user, team members, collaborators, users, create token, api token, api key, ssh-keys:add, token
    expiration, share access, give developer access without ssh, add second admin, deploy with personal ssh accounts,
    unix user accounts, deploy from second computer, multiple user accounts, multiple users, deploy with individual ssh
    users
  choose-a-role: >-
    roles, rbac, permissions, read-only user, access control, admin role, viewer, acl, change user role, prevent team
    members deleting apps, prevent team members from deleting services or projects, roles restrict delete
  revoke-access: >-
    revoke token, delete user, remove team member, list tokens, list users, delete api key, rotate api token, remove
    user
  replace-a-lost-admin-token: >-
    forgot password, reset password, lost token, locked out, admin password, recover admin access, reset admin password
  limit-a-token-to-some-services: >-
    scoped token, restrict user to app, per-app access, least privilege, limited ci token, deploy only token, can
    limited token read secrets, user can deploy only one app, allow a user to deploy only certain apps, share server
    with another user isolate apps, user app isolation, team roles permissions, give team member access to one project,
    project access for user, per-app permissions
  keep-a-token-away-from-shells-and-secrets: >-
    disable exec, hide secrets from developers, no shell access, write-only secrets, set secrets from ci, pass ci
    variables as secrets, pass github secrets to app, update secret from pipeline
  harden-a-server: >-
    server hardening, security checklist, fail2ban, secure server, security best practices
  what-is-encrypted: >-
    encryption, encryption in transit, wireguard, traffic between nodes, rotate wireguard keys, disable encryption,
    overlay network, vxlan, encryption at rest, encrypt volumes, luks
  renew-a-nodes-certificate: >-
    node certificate expired, cluster ca, internal ca lifetime

reference/static-sites.md:
  deploy-a-static-site: >-
    static site, spa, react, vue, vite, angular, html site, frontend, spa 404 on refresh, index.html fallback, gatsby,
    docusaurus, landing page, hugo, jekyll, publish directory, build command, 404.html, static site 404 page, serve
    static site with nginx, deploy react app without backend, static site without dockerfile, deploy a plain html
    website
  serve-an-apps-static-files: >-
    static files, static assets, whitenoise, css not loading, rails_serve_static_files, public folder, assets 404, serve
    media files, serve uploads, serve files from volume, serve static files without nginx, django static files not
    loading, rails assets not loading
  keep-old-assets-available-after-a-deploy: >-
    asset_path, asset bridging, assets 404 after deploy, chunkloaderror, fingerprinted assets, version skew
  cache-responses-in-a-cdn: >-
    cache-control, http cache, proxy cache, browser cache, cache static assets, cache headers

reference/tasks.md:
  run-migrations-before-a-deploy: >-
    migrations, migrate, database migration, release phase, release command, pre-deploy hook, predeploy, db:migrate,
    manage.py migrate, prisma migrate, alembic upgrade, artisan migrate, init container, run before deploy, deploy
    hooks, migration did not run, release hook, run rails migrations on deploy, run django migrations on deploy, run
    migrations before app starts, migrate postgres schema on deploy, migrations not running, run migration once with
    multiple replicas, run migrations, rails migrations, django migrations, per-role post-start hook, run database setup
    before first deploy, run database migration during deploy, migrate during deploy, run migrations before new version
    starts, pre-deploy post-deploy command, run command after role boots, run database setup before first start
  seed-a-database-once: >-
    seed database, db:seed, seed data, initial data, run only once, fixtures, db:setup, seed rails database in
    production, run command only on first deploy
  use-a-services-volume-in-a-task: >-
    sqlite migrations, task volume, cron with volume, cron sqlite
  run-a-command-after-a-deploy: >-
    post-deploy, postdeploy, after deploy script, clear cache after deploy, kamal hooks, post deployment command, smoke
    test, command after release, hook image tag, hook variables which role deployed, post-deploy hook
  run-a-one-off-command: >-
    one-off, heroku run, dokku run, docker compose run, rake task, run script, management command, createsuperuser, run
    job manually, ad hoc command, trigger cron now, one-off environment variable, one-off command with extra environment
    variable, run with extra env, override env for one command, one-off containers cleanup, remove one-off container,
    run --rm, run command when container keeps crashing, cannot exec into crashing container, run rake task in
    production, run django management command, run command without deploying, run migration manually, executable file
    not found in path, executable file not found, interactive one-off container, one-off command host.docker.internal
    database, apply add-host docker options to one-off commands, one-off command logging driver
  schedule-a-cron-job: >-
    cron, crontab, cronjob, scheduled task, scheduled job, heroku scheduler, scheduler, periodic task, recurring job,
    nightly job, every minute, cron timezone, cron overlap, whenever, laravel schedule:run, cron syntax, retry cron job,
    cron timeout, run command every night, run command daily, run script every hour, run rake task on schedule, run cron
    in container, run django command periodically, cron job in local time zone, scheduled tasks in config file, cron
    config file, scheduled tasks, run scheduled task now, run a scheduled task once
  pause-a-cron-job: >-
    disable cron, suspend schedule, resume cron, stop scheduled task
  see-a-tasks-results-and-logs: >-
    cron logs, list cron jobs, cron history, task output, cron failed, migration logs, cancel running task, kill one-off
    container, scheduled job output, did cron run
  find-out-why-a-scheduled-task-does-not-run: >-
    cron not running, missed run, cron job not running, scheduled task not running
  if-a-runs-node-is-down: >-
    run unknown, task stuck unknown, unknown run blocks deploy
  run-a-long-data-fix: >-
    run detached, command in background, run stopped after an hour, data migration script, backfill, long running
    script, run:detached, run in background

reference/volumes.md:
  create-a-volume: >-
    volume, persistent storage, storage, persist data, add volume, named volume, docker volume, storage:mount,
    persistent disk, mount volume, persistent uploads, ephemeral filesystem, stateful app, data persistence, scratch
    space, keep files between deploys, redeploy without losing data, keep uploads after restart, store user uploads on
    disk, add persistent volume, add volume cli, persistent volume, new volume created on every redeploy, compose volume
    recreated, persistent storage uploads and logs, persistent storage uploads, volume empty after redeploy, active
    storage, media_root
  fix-the-permissions-of-a-volume: >-
    permission denied, volume permissions, chown, eacces, volume owner, uid gid, cannot write to volume, volume not
    writable, volume owner non-root, non-root user storage, permission denied writing uploads, postgres data directory
    permission denied, non-root container cannot write, storage ownership
  inspect-a-volume: >-
    list volumes, volume location, volume path on host, volume size, resize volume, increase volume, volume quota,
    inspect volume, database size, storage:list, where is postgres data stored, volume disk usage, limit volume size
  share-a-volume: >-
    shared volume, shared storage, volumes_from, same volume two containers, volume multiple replicas, read-only volume,
    share files across servers, worker cannot find upload, share uploads between web and worker, share files between
    containers, mount the same persistent volume in two services
  keep-uploads-in-object-storage: >-
    object storage, s3 uploads, active storage s3, media files bucket
  rename-a-service-and-keep-its-data: >-
    rename app, rename volume, apps:rename, copy volume, clone volume
  recover-data-that-was-lost-in-a-deploy: >-
    files disappear after deploy, uploads lost, data lost after redeploy, sqlite reset on deploy, uploads missing, files
    outside volume, uploads lost after redeploy persistent storage
  bring-files-back: >-
    rescue, restore rescued files, volume keep
  recover-a-database-that-had-no-volume: >-
    database empty after deploy, database wiped, orphaned data, anonymous volume, forgot volume, postgres data lost
    after deploy, postgres data not persisted, mysql empty after redeploy
  move-a-volume: >-
    migrate volume, move database to another server, transfer volume, move data between nodes, migrate database to
    another server, move postgres to another node, move volume to new server, move app server, move accessory data to
    new host
  cancel-work-on-a-volume: >-
    cancel backup, stop restore, backup stuck, abort volume move
  delete-a-volume: >-
    remove volume, volume prune, unused volumes, delete database, reset database, postgres:destroy, wipe data, down -v,
    delete postgres database and data, start with empty database, leftover volumes
  what-deletes-data: >-
    does delete remove data, data after app deletion, is my data safe, delete app without deleting data, remove service
    but keep volume
  fix-a-volume-that-is-full-or-unavailable: >-
    volume full, volume unavailable, waiting for volume, volume not mounted

reference/web-ui.md:
  open-the-dashboard: >-
    dashboard, web ui, gui, admin panel, control panel, web interface, dashboard url, cannot access dashboard, ui,
    graphical interface, restrict dashboard by ip, dashboard ip allowlist, hide dashboard from internet, dashboard not
    exposed to internet, dashboard not loading, do not expose dashboard
  log-in-for-the-first-time: >-
    default password, default credentials, first login, create admin account, register, sign up, dashboard login,
    default login, initial login credentials
  use-the-buttons-of-the-web-ui: >-
    rollback button, restart from dashboard, approve in browser
  open-a-terminal-in-a-container: >-
    web terminal, browser shell, web console
  see-what-happened-in-the-last-day: >-
    incident history, alarm history, outage timeline
  search-the-logs: >-
    log viewer, logs in dashboard, logs in browser
  see-a-services-charts: >-
    cpu usage, memory usage, resource usage, docker stats, graphs, charts, response time, request count, ram usage,
    traffic statistics, how much memory does app use, monitor cpu without prometheus
  serve-the-dashboard-on-your-own-domain: >-
    dashboard domain, dashboard https, instance domain, dashboard certificate warning, admin panel https, web ui custom
    url
  set-up-single-sign-on: >-
    sso, oidc, oauth login, openid connect, okta, dex, dashboard sso, map groups to roles
  configure-your-provider: >-
    google login, keycloak, azure ad, entra id, zitadel, google workspace, microsoft login, github sso, ldap, saml

start/first-app.md:
  "": >-
    deploy, deploy an app, create an app, new app, hello world, first deploy, apps:create, heroku create, minimal
    example, example manifest

start/git.md:
  "": >-
    git tutorial, git quick start, set up git deploys

start/install.md:
  install-on-a-server: >-
    install, install mill, installation, setup, server setup, install on vps, self-host, hetzner, digitalocean, first
    server, access after install

troubleshooting/disaster-recovery.md:
  restore-a-whole-cluster: >-
    disaster recovery, server lost, restore on new server, restore everything, server destroyed, restore mill instance,
    lost all servers, restore from scratch, restore mill from backup ssh keys
  run-a-drill: >-
    disaster recovery test, recovery drill, fire drill, rehearse recovery
  go-back-to-before-a-mistake: >-
    recover deleted secret, recover deleted settings, deleted by accident
  recover-from-quorum-loss: >-
    lost quorum, force new cluster, two of three nodes dead, majority lost, agent --recover
  a-nodes-log-is-lost-or-damaged: >-
    raft log corrupt, journal corrupt, rejoin node, agent refuses to start
  every-agent-stops-at-one-log-entry: >-
    cannot apply committed command, all agents crash, agent crash loop

troubleshooting/failures.md:
  releases: >-
    migration fails, ctrl-c during deploy, connection lost during deploy
  machines: >-
    failure modes, network partition, split brain, power outage, fault tolerance
  the-leader-dies-during-a-deploy: >-
    server dies mid deploy, interrupted deploy
  outside-services: >-
    github is down, forge outage, github outage, s3 outage, git server down
  container-exits-and-restarts: >-
    run in foreground, daemonize, max-jobs, container exit codes, exits with 0, exit code 143, restart backoff,
    container exits immediately
  the-registry-is-down: >-
    docker hub down, registry outage, registry unreachable

troubleshooting/http-errors.md:
  the-site-is-unreachable: >-
    site unreachable, domain not working, site cannot be reached, app not accessible, website does not load, app
    deployed but unreachable, app not reachable, site down, cannot access app from internet, app not reachable from
    outside, cannot open app in browser, deploy succeeded but site not working, deployed app url can't connect, port
    closed externally, domain shows wrong app, wrong app served
  no-domain-answers: >-
    proxy hangs
  requests-get-404: >-
    404, route not found, 404 after deploy, health check passes but app 404, custom domain 404
  requests-get-502-503-or-504: >-
    502, 503, 504, bad gateway, service unavailable, gateway timeout, no healthy upstream, upstream connect error, 500
    error, proxy retries, 502 during deployment, app running but returns 503, 502 after deploy, proxy log says
    connection refused to my container, proxy timeout troubleshooting
  the-app-does-not-notice-https: >-
    mixed content, csrf verification failed, app generates http links, secure_proxy_ssl_header, ssl termination,
    insecure assets, secure cookie not set, trust proxy, wordpress https loop, wordpress too many redirects, wp-admin
    redirect loop
  the-site-is-slow: >-
    slow app, performance, high latency, slow response, slow requests, app hangs, overloaded

troubleshooting/index.md:
  production-is-broken-now: >-
    emergency, incident, bad deploy, outage after deploy, deploy broke production, production down
  a-new-service-does-not-start: >-
    app won't start, container does not start, exec format error, executable not found, command not found, cannot pull
    image, image pull failed, manifest unknown, listens on 127.0.0.1, wrong port, exited with code 1, failed to bind
    port, no such file entrypoint, no image for platform, no matching manifest
  the-mill-command-cannot-connect: >-
    cli cannot connect, no cluster is selected, port 4400 refused, 401 unauthorized, invalid token, unknown ca, server
    is not trusted, not starting after upgrade, restart after update, server unreachable after upgrade
  a-deploy-failed: >-
    deploy failed, deployment error, rollback_failed, rollback failed, debug failed deploy
  a-container-keeps-restarting: >-
    app keeps crashing, app crashed, container keeps dying, crash loop, restart loop, app crashes, container exited,
    postgres keeps restarting, app restarts every few minutes, worker keeps crashing, app keeps restarting and stops
  out-of-memory-or-exit-code-137: >-
    out of memory, oom killed, exit code 137, container killed
  a-node-died: >-
    server down, node down, server crashed, node unreachable, server offline, node failure
  there-is-no-leader: >-
    no quorum, cluster has no leader, leader election, cannot deploy no leader
  the-disk-is-full-no-space-left: >-
    disk full, no space left on device, out of disk space, enospc, server storage full, disk 100%, logs filling disk,
    server running out of space, what is using disk space, postgres no space left
  firewall-kernel-and-port-problems: >-
    doctor, diagnostics, port blocked, connection timed out, cgroup error, no packets received, check server setup
