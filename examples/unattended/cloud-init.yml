#cloud-config
# Adds a new server to a cluster. Replace the URL, the address and the token.
# Create a token for each server: mill token create --join --uses 1 --expires 15m
# For the first server, replace the last line with: mill init --start --if-needed
packages:
  - ca-certificates
  - curl
runcmd:
  - |
    set -e
    curl -fsSL --retry 5 -o /root/install-mill.sh https://packages.example.com/install.sh
    sh /root/install-mill.sh
    MILL_TOKEN=JOIN_TOKEN mill join 10.0.0.1:4400 --start --if-needed --wait 10m
