"""Compare what mill reports with what an observer outside the cluster sees, during faults.

A round injects a fault during a deploy, bad release, rollback, restart, backup, restore, move or
drain. Each of 56 faults hits the leader and the database's node: power cuts that lose unsynced
writes, and failing links, firewalls, daemons, disks, applications and outside services. Three more
rounds have two faults: a side service crashes, and later the site; the leader loses power, and then
the side service crashes; the side service crashes, and then the database's node loses power. Rounds
share a cluster.

- W1: If over 10 % of one kind of request fail for 120 s, `mill status --check` fails, and a
  notification about that has arrived.
- W2: The most urgent new alarm names the fault. A good commit does not become `failing`, except by
  its watch or with a reason that names the registry or forge.
- W3: A command that exits with 0 did what it says: the version serves, the backup can be restored,
  the volume is on that node.
- W4: No acknowledged write is lost, except by a restore or an older disk. No singleton, migration
  or `skip` task runs twice at once.
- W5: Six minutes after the fault, everything works and only alarms about past events remain, if
  need be after an alarm's command. A good commit that its watch rolled back needs `mill git sync
  --retry`.
- W6: A fault that leaves containers and their paths intact fails no request, except at that node's
  ingress and in documented pauses.
- W7: An incident's first notification names its cause. Another is sent only for something that no
  unresolved one has named, a worse severity or a rollback, and not after the recovery.
- W8: No service fails for 120 s without being named in a notification. W8 wins over W7. A service
  fails if over 10 % of one kind of its requests fail at the ingresses that respond, or, for the
  worker, if it sends no tick.
"""
