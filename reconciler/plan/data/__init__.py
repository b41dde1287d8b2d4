"""Decide which data a workload can change, and what protects that data. Pure.

| question | module |
|---|---|
| Which data can a workload change? | `changeable_data` |
| Whose image is it? | `third_party_services` |
| Which backups precede a new image, and which digest stays? | `upgrades` |
| Which services start last? | `start_order` |
| What does a rollback with data restore? | `data_rollback` |
| May the old image fail on the data? | `database_upgrades`, `upgraded_data_advice` |
| Would a service lose its data? | `unsafe_changes`, `image_directories` |
"""
