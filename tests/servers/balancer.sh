#!/bin/sh
# Runs the commands of a recipe as if they were typed on a balancer that has Komainu's package, prints
# "the recipe is done", and keeps the started programs running.
#
#   tests/servers/balancer.sh BINARY ADMIN_SOCKET DAEMON_LOG COMMANDS
#
# Changes to /etc, /run and /var are private and temporary. A private journald receives DAEMON_LOG as the
# output of komainu.service. Killing this script kills every process that it has started.
set -eu

if [ "$1" != --inside ]; then
    exec unshare --mount --pid --fork --kill-child --mount-proc "$0" --inside "$@"
fi
binary=$2 socket=$3 log=$4 commands=$5
examples=$(cd "$(dirname "$0")/../../deploy/examples" && pwd -P)

for directory in /run /var/log /var/lib/fail2ban /usr/share/doc; do
    mount -t tmpfs -o mode=755 tmpfs $directory
done
mkdir -p /run/etc /run/etc-work /run/bin /run/home /run/komainu /run/fail2ban /usr/share/doc/komainu
mount -t overlay -o lowerdir=/etc,upperdir=/run/etc,workdir=/run/etc-work overlay /etc
ln -s "$examples" /usr/share/doc/komainu/examples
ln -s "$binary" /run/bin/komainu
ln -s "$socket" /run/komainu/admin.sock
export PATH=/run/bin:/usr/sbin:/usr/bin:/sbin:/bin
unset KOMAINU_NODE

[ -s /etc/machine-id ] || systemd-id128 new >/etc/machine-id
printf '[Journal]\nStorage=volatile\nReadKMsg=no\nAudit=\n' >/etc/systemd/journald.conf
SYSTEMD_LOG_TARGET=console /lib/systemd/systemd-journald &
timeout 30 sh -c 'until [ -S /run/systemd/journal/stdout ]; do sleep 0.1; done'
# journald takes the name of the unit from the control group of the sender.
printf '%s/system.slice/komainu.service\n' 0:: 1:name=systemd: >/run/cgroup
sh -c 'mount --bind /run/cgroup /proc/$$/cgroup && exec systemd-cat -t komainu tail -n 0 -f "$0"' "$log" &

replace_command() {
    printf '#!/bin/sh\n%s\n' "$2" >"/run/bin/$1"
    chmod +x "/run/bin/$1"
}
replace_command sudo 'exec "$@"'
# deploy/setup.sh has installed the packages.
replace_command apt-get 'shift && dpkg-query --status "$@" >/dev/null'
replace_command systemctl '[ "$*" = "restart fail2ban" ] && fail2ban-client start'

cd /run/home
eval "$commands"
echo "the recipe is done"
wait
