# Comes before each block of the manual, and replaces the programs that would change this machine.
# ROOT is the directory of the manual's machine. ACCOUNT is the "uid:gid" of the user conclave.
set -eu

# The operator's variables stay from one block to the next.
[ ! -e variables ] || . ./variables
trap 'export -p | grep " ETCDCTL_" > variables.$$; mv variables.$$ variables' EXIT

sudo() (unset "${!ETCDCTL_@}" && "$@")

# Most commands of etcdctl start their clock before they read the variables, so they need the flag.
# etcdctl refuses a flag beside its variable.
etcdctl() { env -u ETCDCTL_COMMAND_TIMEOUT etcdctl --command-timeout=30s "$@"; }

# The program is built already. The machines install a small script that starts it, because many
# copies of the large program would keep the disk busy.
cargo() {
  [ "$1" = install ] && [ -f "$CHECKOUT/${!#}/src/main.rs" ] || return
  [ -e ~/conclave ] || ln "$PROGRAM" ~/conclave || cp "$PROGRAM" ~/conclave
  printf '#!/bin/sh\nexec %s "$@"\n' ~/conclave > ~/.cargo/bin/conclave
  chmod +x ~/.cargo/bin/conclave
}

useradd() { echo "${!#}" >> "$ROOT/etc/passwd"; }
getent() { grep -sx "$2" "$ROOT/etc/$1"; }

with_account() {
  local word words=()
  for word; do
    case $word in
      --owner=conclave) words+=("--owner=${ACCOUNT%:*}") ;;
      --group=conclave) words+=("--group=${ACCOUNT#*:}") ;;
      conclave:conclave) words+=("$ACCOUNT") ;;
      *) words+=("$word"); continue ;;
    esac
    grep -qx conclave "$ROOT/etc/passwd" || return
  done
  command "${words[@]}"
}
install() { with_account install "$@"; }
chown() { with_account chown "$@"; }

# The test carries out the request, and then removes the file.
systemctl() {
  case $1 in
    is-enabled) [ -e "$ROOT/enabled" ]; return ;;
    enable) touch "$ROOT/enabled" ;;
  esac
  echo "$@" > "$ROOT/request.new"
  mv "$ROOT/request.new" "$ROOT/request"
  while [ -e "$ROOT/request" ]; do sleep 0.02; done
}
