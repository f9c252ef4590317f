# Runs in the machine of emulated.rs. The argument is the directory with that test's inputs.
# shellcheck shell=bash
set -euo pipefail
trap 'echo "failed: $BASH_COMMAND"' ERR
grep -qw quiltd.vm /proc/cmdline
[ "$(uname -m) $(getconf PAGESIZE)" = 'aarch64 16384' ]
export HOME=/tmp PATH=/usr/local/bin:$PATH
cd /tmp
trap 'tail -n 20 ./*.log ./*/logs/*.log' EXIT
echo '127.0.0.1 localhost' > /etc/hosts
sh "$QUILTD_DIST/install.sh"
MALLOC_CONF=stats_print:true quiltd --version 2> allocator
grep 'Page size: 65536' allocator
grep 'opt.thp: "never"' allocator

# It starts quiltd dev as the process $dev.
. "$1/readme.sh" 2> readme.log
[ "$(kubectl exec deployment/nginx -- uname -m)" = aarch64 ]
kubectl get node node-1 --show-labels | grep kubernetes.io/arch=arm64
kill -INT "$dev"
wait "$dev"

# Release 0.3.0 wrote this data on x86-64, where RocksDB computes its checksums with other code.
cp -a "$1/released" .
# Port 0 stands for the ports of the last run, by which the replicas know each other.
quiltd dev --dir released --api-port 0 --http-port 0 --peer-port 0 > released.log 2>&1 &
until grep -qsx ready released.log; do kill -0 $!; sleep 1; done
. released/env
kubectl get secret after-rotation --namespace garden

dpkg --install "$QUILTD_DIST"/quiltd_*_arm64.deb
cmp /usr/bin/quiltd /usr/local/bin/quiltd
trap - EXIT
