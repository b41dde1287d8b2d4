from __future__ import annotations

import re

SERVICE_KEYS = """
    annotations.team attach blkio_config.weight cap_add cap_drop cgroup cgroup_parent command
    blkio_config.{device_read_bps,device_read_iops,device_write_bps,device_write_iops}[].{path,rate}
    blkio_config.weight_device[].{path,weight}
    build.{context,dockerfile,dockerfile_inline,entitlements,args.ONE,ssh,labels.team,cache_from}
    build.{cache_to,no_cache,additional_contexts.base,network,provenance,sbom,pull,target,shm_size}
    build.{extra_hosts,isolation,privileged,tags,platforms} build.ulimits.nofile.{hard,soft}
    build.secrets[].{source,target,uid,gid,mode} {configs,secrets}[].{source,target,uid,gid,mode}
    container_name cpu_{count,percent,shares,quota,period,rt_period,rt_runtime} cpus cpuset
    credential_spec.{config,file,registry} depends_on.db.{restart,required,condition}
    deploy.{mode,endpoint_mode,replicas,labels.team}
    deploy.{rollback,update}_config.{parallelism,delay,failure_action,monitor,order}
    deploy.{rollback,update}_config.max_failure_ratio deploy.resources.limits.{cpus,memory,pids}
    deploy.resources.reservations.{cpus,memory}
    deploy.resources.reservations.generic_resources[].discrete_resource_spec.{kind,value}
    deploy.resources.reservations.devices[].{capabilities,count,device_ids,driver,options.mode}
    deploy.restart_policy.{condition,delay,max_attempts,window}
    deploy.placement.{constraints,preferences[].spread,max_replicas_per_node}
    develop.watch[].{ignore,include,path,action,target,initial_sync}
    develop.watch[].exec.{command,user,privileged,working_dir,environment.ONE}
    device_cgroup_rules devices[].{source,target,permissions} dns dns_opt dns_search domainname
    entrypoint env_file[].{path,format,required} environment.ONE expose external_links
    extra_hosts.mail gpus[].{capabilities,count,device_ids,driver,options.mode} group_add
    healthcheck.{disable,interval,retries,test,timeout,start_period,start_interval}
    hostname image init ipc isolation label_file labels.team links logging.{driver,options.max-size}
    mac_address mem_{limit,reservation,swappiness} memswap_limit models.ai.{endpoint_var,model_var}
    network_mode networks.back.{aliases,interface_name,ipv4_address,ipv6_address,link_local_ips}
    networks.back.{mac_address,driver_opts.mtu,priority,gw_priority} oom_kill_disable oom_score_adj
    pid pids_limit platform ports[].{name,mode,host_ip,target,published,protocol,app_protocol}
    {post_start,pre_stop}[].{command,user,privileged,working_dir,environment.ONE} privileged
    profiles provider.{type,options.size} pull_policy pull_refresh_after read_only restart runtime
    scale security_opt shm_size stdin_open stop_grace_period stop_signal storage_opt.size
    sysctls.somaxconn tmpfs tty ulimits.nofile.{hard,soft} use_api_socket user userns_mode uts
    volumes[].{type,source,target,read_only,consistency,image.subpath,tmpfs.mode}
    volumes[].bind.{propagation,create_host_path,recursive,selinux}
    volumes[].volume.{labels.team,nocopy,subpath} volumes_from working_dir
    x-team future_key deploy.resources.limits.future_key
"""
"""The keys of a service in the compose specification of June 2026, and some that it lacks."""


def expand_key_paths(text: str) -> list[str]:
    """Split into key paths, and expand braces as a shell does."""
    paths = []
    for word in text.split():
        if group := re.search(r"\{([^{}]*)\}", word):
            paths += expand_key_paths(
                " ".join(word.replace(group[0], part, 1) for part in group[1].split(","))
            )
        else:
            paths.append(word)
    return paths
