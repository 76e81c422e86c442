"""Descriptions and examples for ``--help``, in lines of at most 80 characters."""

START = """\
eagle-node is a peer-to-peer registry mirror: container hosts share image layers
with each other, so the registry sends each layer once.

  eagle-node demo             Try it: three nodes on this machine pull an image
  eagle-node init --mirror    Start a cluster, and let the runtimes here use it
  eagle-node join HOST TOKEN  Add a host: init prints this line
  eagle-node status           Show whether the node works and what it saves
  eagle-node doctor           Find problems and their solutions

More commands: eagle-node --help. Their options: eagle-node help COMMAND.
"""
"""Printed when no command is given."""

DAILY_COMMANDS = frozenset(
    {
        "init",
        "join",
        "status",
        "tui",
        "rollouts",
        "explain",
        "doctor",
        "config",
        "images",
        "preheat",
    }
)
"""The commands that ``--help`` lists."""
EXIT_CODES = """\
exit codes:
  0    success
  1    failure: the message says what failed and what to do
  2    wrong arguments, environment variables or configuration file
  3    a runtime's restart is left to do: the output names it
  130  interrupted (Ctrl-C)
"""

OPTIONS_MARK = "[options]\n"
# By command, in the order of the help. The first line is the summary for the list of commands.
TEXTS = {
    "": """
A peer-to-peer registry mirror: container hosts share image layers with each
other, so the registry sends each layer once.
[options]
Try it: eagle-node demo. Help for a command: eagle-node help COMMAND.
""",
    "init": """Start a cluster on this host
Make the cluster key, write the configuration, start the service, and print the
line that joins other hosts. A host that has a key keeps it.
[options]
examples:
  eagle-node init --mirror
  eagle-node init --registry registry.example --zone eu-1 --yes
""",
    "join": """Add this host to a cluster
Verify the cluster at ADDRESS with the token, get its key and settings, start
the service, and set up the runtimes as on the other hosts. If the cluster
refuses, nothing is changed. eagle-node token prints the whole line.
[options]
examples:
  eagle-node join 10.0.0.1 eagle1-… --mirror
  eagle-node join 10.0.0.1 - --registry registry.example --yes
""",
    "token": """Print the line that joins another host
Print the line that joins other hosts, on any host of the cluster. Its token is
a secret: it admits any number of hosts until it expires or the key is rotated.
[options]
examples:
  eagle-node token
  eagle-node token --ttl 10m --json | jq -r .command
""",
    "config": """Show, check and set options, for one host or for all
Show, check and set options. The cluster's settings hold on every host, unless
config.toml or a file in conf.d beside it has the same option.
[options]
examples:
  eagle-node config show
  eagle-node config set --cluster cache-size 100GB
  eagle-node config set zone eu-1
""",
    "config show": """Show each value and where it is set
Show each value and where it is set, as TOML. Passwords are masked.
""",
    "config check": """Check the files before a restart
Check the configuration as a starting node does. An error names file and line.
""",
    "config set": """Set an option
Check a value, save it, and tell the node. For keep, names are added to the
list. For registry, the keys of its table follow its name; an empty value
removes a key. With --cluster, the certificates of a ca-file go to all hosts.
[options]
examples:
  eagle-node config set models-listen 172.17.0.1
  eagle-node config set --cluster upload-limit 50MB
  eagle-node config set --cluster keep ghcr.io/team/app:1.2
  eagle-node config set --cluster registry registry.example ca-file=ca.pem
  eagle-node config set --cluster registry docker.io mirror=https://hub.example
  eagle-node config set --cluster registry ghcr.io include=team/* include=ci/*
  eagle-node config set --cluster --from cluster.toml
""",
    "config unset": """Take back what config set has set
Take back what config set has set: an option, or entries of its list.
""",
    "remove": """Remove another host from the cluster
Remove hosts from the cluster, whether they run or not. All others get a new
cluster key, without a restart, so all join tokens end. A removed node that runs
starts again, which interrupts running pulls, and then serves its own host.
[options]
examples:
  eagle-node remove host-3
""",
    "leave": """Take this host out of its cluster
Restore the runtimes, tell the cluster, stop the node and delete its key. The
cache stays. If a copy of the key may exist, use eagle-node remove too.
""",
    "uninstall": """Take back all changes to this host
Leave the cluster, restore the runtimes and the trusted CAs, and delete the
cache and the files that init, join and config have written.
""",
    "run": """Run a node
Run a node until it is stopped (SIGTERM or Ctrl-C). Container runtimes pull
through --proxy-listen: see eagle-node mirror. SIGHUP reads the configuration
again; the log names the options that need a restart.
[options]
An option is a flag, an environment variable or a key in the configuration file:
  --upload-limit 50MB   EAGLE_NODE_UPLOAD_LIMIT=50MB   upload-limit = "50MB"
A flag overrides the variable, and the variable overrides the file. Repeatable
options are lists in the file, and separated by spaces in the variable.

Sizes: 50MB is 50,000,000 bytes; 50M and 50MiB are 52,428,800 bytes. Rates are
sizes per second. Times are seconds, or like 500ms, 5m, 1h30m and 7d.

examples:
  eagle-node run --join 10.0.0.1 --zone eu-1
  eagle-node run --registry ghcr.io=https://harbor.example --upload-limit 50MB
  eagle-node run --config /etc/eagle-node/config.toml
""",
    "status": """Show whether a node works and what it saves
Show whether a running node works, where the data that clients pulled came from,
and the node's cache, roles and cluster.
[options]
examples:
  eagle-node status
  eagle-node status --watch 5
  eagle-node status --json | jq .cache
  eagle-node status --cluster
  eagle-node status --node host-b
""",
    "tui": """Open the dashboard, in the terminal or a browser
Show whether the cluster is healthy, what it has saved and what moves now; then
roll-outs, nodes, images and events. Press ? for the keys.
[options]
In a browser: eagle-node tui --web prints an address that contains a secret.
Everyone who has the address can see the node; with --no-read-only they can
control it. From another machine:
  ssh -L 14380:127.0.0.1:14380 HOST eagle-node tui --web
""",
    "rollouts": """Show the images that move through the cluster
Show the running roll-outs, and those of the last half hour. The first one comes
with its tree: registry, zones and nodes, each with its progress, rate and time
left. The bottleneck is marked and named. Any node can be asked.
[options]
examples:
  eagle-node rollouts --watch
  eagle-node rollouts nginx
  eagle-node rollouts nginx --json | jq '.rollouts[0].hosts'
""",
    "explain": """Show why a pull was slow
Show where the time of a recent pull went: what it waited for, each source with
its bytes and rate, and each change of source with its reason.
[options]
examples:
  eagle-node explain
  eagle-node explain nginx --node host-b
""",
    "doctor": """Find problems of a node and their solutions
Check this host and its node: ports, clock, disk, limits, certificates, keys,
container runtimes, and the connections to registries and other nodes. It shows
each problem with its solution, then a count. Nothing is changed.

Doctor takes the options of eagle-node run (see eagle-node help run). The
configuration file of the service is found automatically.
[options]
examples:
  eagle-node doctor
  eagle-node doctor --role auto --join 10.0.0.1
  eagle-node doctor --config other-node.toml --json
""",
    "mirror": """Let container runtimes pull through the node
Configure the container runtimes of this host to pull through the node. If the
node is down or cannot help, they pull from the registry, except through the
HTTPS proxy. Your other settings are kept, and uninstall restores the files.
[options]
examples:
  eagle-node mirror install --dry-run       Show the changes as a diff
  eagle-node mirror install --restart       All runtimes; asks before a restart
  eagle-node mirror install --https-proxy --registry registry.example --restart
  eagle-node mirror install --runtime containerd --registry ghcr.io
  eagle-node mirror check                   Test with a real pull
  eagle-node mirror uninstall --restart
""",
    "mirror install": """Configure the runtimes
Configure the runtimes to pull through the node:
  containerd    /etc/containerd/certs.d/*/hosts.toml, config_path in config.toml
  docker        /etc/docker/daemon.json, certs.d/docker.io/hosts.toml
  podman, crio  /etc/containers/registries.conf.d, registries.d
  k3s, rke2     /etc/rancher/*/registries.yaml
  buildkit      /etc/buildkit/buildkitd.toml
If a runtime reaches a registry by another address, with a private CA or through
a mirror, the node's configuration gets the same settings.
Copies of changed files are kept in /etc/eagle-node/mirror.

Docker gets a mirror for docker.io only. For each other --registry,
--https-proxy makes the running node its HTTPS proxy, with a local CA. Docker
then cannot reach these registries while the node is down.
""",
    "mirror uninstall": """Restore the runtimes' configuration
Restore the configuration files. If others have changed a file since, only the
lines that install added are removed. Docker's HTTPS proxy and the trust in its
CA are removed too, and so are hand-written proxy settings that name the node.
""",
    "mirror show": """Show which registries are pulled through the node
Show which registries are pulled through the node, and the file that says so.
""",
    "mirror check": """Test with a real pull
Let each runtime pull a tiny image that only the node has. Exits with 1 if a
runtime does not pull through the node, and says what to do. Warns of each
registry of this host's images and logins whose pulls bypass the node.
""",
    "get": """Download an image, a model or a file through the node
Download an image, a layer, a model or a file (HTTPS) through this host's node,
from other nodes if they have it, with your docker or podman login. All data is
verified. Run an interrupted command again, and its download resumes.

Without --digest, a file is pinned to the digest of its first download (trust on
first use). If the file changes later, the download fails until you accept the
new digest with --trust-new.
[options]
examples:
  eagle-node get ghcr.io/team/app:1.2 -o app    OCI layout in the directory app
  eagle-node get nginx --format docker -o - | docker load
  eagle-node get nginx --format cache           Only into the node's cache
  eagle-node get --blob ghcr.io/team/app@sha256:0123… -o layer.tar.gz
  HF_TOKEN=… eagle-node get hf://Qwen/Qwen3-32B --include '*.safetensors'
  eagle-node get https://example.com/model.bin --digest sha256:0123…
""",
    "import": """Let the cluster hold an image or a model, without any registry
From now on a name means this content for all clients of the cluster, whatever
its registry or hub says. They need no login for it. It needs root and a key.

SOURCE is an OCI layout, a dir: of skopeo, an archive of docker save (a tar may
be compressed), the directory of a model, or a name that the cluster can pull.
Signatures and referrers are imported too. The command ends when the replicas
are made. They are spread over zones, and replaced when a host dies.
[options]
examples:
  eagle-node import app.tar
  eagle-node import app.tar registry.example/team/app:1.2 --replicas 5
  eagle-node import ./qwen hf://Qwen/Qwen3-32B
  eagle-node import nginx:1.27 --platform all
To list and to remove imports: eagle-node images.
""",
    "images": """List the cached images and models, or pin and evict them
List the images and models in the node's cache. The table shows cached and total
layers or files, and the number of nodes that offer the whole image.
[options]
examples:
  eagle-node images
  eagle-node images nginx
  eagle-node images nginx --all-nodes            # which nodes have it
  eagle-node images nginx:1.27 --pin --all-nodes
  eagle-node images nginx:1.27 --remove          # after eagle-node import
To send an image to nodes: eagle-node preheat.
""",
    "preheat": """Send an image or a model to nodes before they pull it
Send an image or a model to nodes, and wait until all of them have it.
The node runs the job: it continues after Ctrl-C and when the node restarts.
It uses your docker or podman login, and for a model HF_TOKEN or hf auth login.
[options]
examples:
  eagle-node preheat ghcr.io/team/app:1.2
  eagle-node preheat ghcr.io/team/app:1.2 --nodes zone=eu-1
  eagle-node preheat nginx --nodes seeders --platform linux/arm64
  eagle-node preheat nginx --nodes 10% --detach
  eagle-node preheat nginx --nodes node=host-b
  eagle-node preheat hf://Qwen/Qwen3-32B --include '*.safetensors'
  eagle-node preheat --list
""",
    "keys": """Rotate the cluster key, or edit a key file
Manage the cluster key. The first key in its file encrypts gossip and signs
certificates; all keys in the file are accepted.
[options]
One command replaces the key on all nodes: eagle-node keys rotate.

Where configuration management or Kubernetes distributes the file, change it in
three steps. Nodes read it within seconds, without a restart. Let each step
reach all nodes before the next:
  eagle-node keys add FILE                Accept a new key
  eagle-node keys use FILE KEY            Use the new key
  eagle-node keys remove FILE KEY         Remove the old key
""",
    "keys rotate": """Replace the key on all nodes
Replace the key of the whole cluster, without restarts. Run it as root on any
host. It names each node that gets the new key. If one cannot follow, the old
key stays in use. All join tokens end with the old key, and nodes ask the
registries again for tags and permissions.
[options]
examples:
  eagle-node keys rotate
  eagle-node keys rotate --force     Leave behind the hosts that are down
""",
    "keys generate": """Create a file with a new key
Create a file with a new random key. Existing files are not replaced.
""",
    "keys list": """Show the ids of the keys
Show the ids of the keys, first the one in use. Ids are not secret.
""",
    "keys add": "Accept another key\nAccept another key, without using it yet.",
    "keys use": """Use one of the keys
Use one of the keys in the file; the others are still accepted.
""",
    "keys remove": "Remove a key\nRemove a key that is not in use.",
    "ca": """Let the proxy cache HTTPS traffic to registries
Manage the certificate authority (CA) of this host. With it, the proxy decrypts
and caches what container runtimes pull over HTTPS (HTTPS_PROXY) from the hosts
of --intercept-host. The CA stays on this host and can only sign for these
hosts.
[options]
For Docker, eagle-node mirror install --https-proxy does all of this. For other
programs (with a configuration file: --config FILE instead of --intercept-host):
  eagle-node ca init --intercept-host registry.example
  eagle-node ca trust --intercept-host registry.example
  eagle-node run --intercept-host registry.example
Then restart containerd and dockerd with HTTPS_PROXY=http://127.0.0.1:32.
""",
    "ca init": """Create the CA
Create a CA in the data directory. It can only sign for the hosts
of --intercept-host. An existing CA is kept.
""",
    "ca show": """Print the CA certificate
Print the CA's fingerprint, expiry date, hosts and certificate (PEM).
""",
    "ca trust": """Install the CA certificate on this host
Install the CA certificate in the system's trust store, and for dockerd, podman
and others that use their own. Needs root. The proxy decrypts nothing until the
CA is trusted.
""",
    "kubernetes": """What the pods of the Helm chart run
The commands of the Helm chart's containers. They use the pod's service account.
""",
    "kubernetes prepare": """Complete the node's configuration
Write config.toml with the host's zone, its labels, and its CA certificates.
""",
    "kubernetes agent": """Test the mirror, and report to Kubernetes
Test the runtime with a pull, follow the host's labels, and show the node's
state as conditions of the pod. It repeats this until it is stopped.
""",
    "kubernetes untaint": """Remove the start-up taint from hosts
Remove a taint from each host whose runtime pulls through its node, and from
each host that is older than the time limit.
""",
    "kubernetes test": """Test the mirror on each host with a pod
Start a pod on each host whose image only the node of that host has.
""",
    "kubernetes wait": """Wait until all hosts have an image
Wait until the pods of a DaemonSet run. The time limit is no failure.
""",
    "kubernetes idle": "Do nothing\nDo nothing until it is stopped.",
    "kubernetes uninstall": """Restore the hosts' configuration
Restart the DaemonSet's pods with mirror uninstall, and wait for them.
""",
    "demo": """Try it: several nodes on this machine pull an image
Start a registry and several nodes on this machine, pull an image through all
nodes at the same time, verify it, and show where the data came from: once for
each transport. The demo uses loopback only and deletes its files.

With --tui, a dozen nodes in three zones pull from a slow registry, and one of
them has a download limit. The dashboard shows the wave; q ends it.
""",
    "completion": """Print the completion script of a shell
Print the completion script for bash, zsh or fish.
[options]
examples:
  eagle-node completion bash > /usr/share/bash-completion/completions/eagle-node
  eagle-node completion zsh > "${fpath[1]}/_eagle-node"
  eagle-node completion fish > ~/.config/fish/completions/eagle-node.fish
""",
    "man": "Print the manual page\nPrint the manual page: eagle-node man | man -l -",
    "version": "Print the version\nPrint the version.",
    "help": "Show the help of a command\nShow the help of a command: eagle-node help run",
}
