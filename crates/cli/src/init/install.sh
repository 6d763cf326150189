#!/bin/sh
# Installs and starts this node as a service of systemd. A later run installs renewed certificates,
# the settings for all nodes and the list of members. It keeps the keys, the other settings and the
# unit.
set -eu
cd "$(dirname "$0")"
etc=/etc/conclave
unit=/etc/systemd/system/conclave.service

fail() {
  echo "install: $*" >&2
  exit 1
}

# A running node must never read half of a file.
place() {
  install --mode="$3" --group=conclave "$1" "$2.new"
  mv "$2.new" "$2"
}

[ -w /etc ] || fail "run this script with sudo"
[ -x /usr/local/bin/conclave ] || fail "first copy the program to /usr/local/bin/conclave"
grep -q '^CONCLAVE_NAME=' conclave.env || fail "conclave.env is incomplete: copy the folder again"
for key in server.key peer.key; do
  if [ -e "$etc/$key" ] || [ -e "$etc/conclave.env" ]; then
    cmp -s "$key" "$etc/$key" || fail "$etc belongs to another node: check the folder and the machine"
  fi
done
# The certificates of all nodes have the same file names, so they are easy to mix up.
if command -v openssl > /dev/null; then
  for name in server peer; do
    [ "$(openssl x509 -in $name.crt -noout -pubkey)" = "$(openssl pkey -in $name.key -pubout)" ] ||
      fail "$name.crt does not match $name.key: copy the certificates of this node"
  done
fi
[ ! -e data ] || fail "this node has run in a shell: stop it, move its folder data to" \
  "/var/lib/conclave/data, and try again"

[ -n "$(getent passwd conclave)" ] ||
  useradd --system --user-group --home-dir /var/lib/conclave --shell /usr/sbin/nologin conclave
[ -d "$etc" ] || install -d --mode=755 "$etc"
named=$(sed -n 's|^[A-Z_]*_FILE=\./||p' conclave.env)
for file in server.key peer.key ca.crt peer-ca.crt server.crt peer.crt $named; do
  cmp -s "$file" "$etc/$file" || place "$file" "$etc/$file" 640
done
[ -e "$unit" ] || place conclave.service "$unit" 644

settings=$(mktemp)
merged=$(mktemp)
trap 'rm -f "$settings" "$merged"' EXIT
sed "s|_FILE=\./|_FILE=$etc/|" conclave.env > "$settings"
# A failed copy can have left an empty file.
grep -qs '^[A-Z_]*=' "$etc/conclave.env" || place "$settings" "$etc/conclave.env" 640
block='/^# BEGIN settings.env/,/^# END settings.env/'
members='^CONCLAVE_INITIAL_CLUSTER(_STATE)?='
{
  sed -n "${block}p" "$settings"
  sed "${block}d" "$etc/conclave.env" | grep -vE "$members" || true
  grep -E "$members" "$settings" || true
} > "$merged"
if [ "$(sort "$merged")" != "$(sort "$etc/conclave.env")" ]; then
  place "$merged" "$etc/conclave.env" 640
  echo "The settings have changed. A running node reads them at its next start."
fi
# The sandbox of the unit cannot create this directory.
if grep -qxE 'CONCLAVE_BACKUP_DIR=/backup(/.*)?' "$merged" && [ ! -e /backup ]; then
  install -d --mode=700 --owner=conclave --group=conclave /backup
fi
# The values can be secrets.
if grep -vxFf "$etc/conclave.env" "$settings" | cut -d= -f1 | grep . >&2; then
  echo "install: $etc/conclave.env lacks the folder's lines above, and does not get them" >&2
fi

# A renewal must not start a node that has stopped because of its disk.
if [ -e "$etc/installed" ] || systemctl is-enabled --quiet conclave; then
  echo "The certificates are installed. A running node uses them without a restart."
  echo "A stopped node stays stopped. To start it, run: systemctl start conclave"
else
  systemctl enable --now --no-block conclave
  touch "$etc/installed"
  echo "The node is starting. To see its log, run: journalctl -u conclave"
fi
