service: puma
image: team/puma
servers:
  web: [192.0.2.1]
  worker:
    hosts: [192.0.2.1]
    cmd: sidekiq --require ./jobs.rb --concurrency 2 --environment production
proxy:
  host: puma.shop.test
  app_port: 3000
env:
  secret: [REDIS_URL]
