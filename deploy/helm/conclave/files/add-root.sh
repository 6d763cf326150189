# Adds the user `root` with the password $PASSWORD, and turns on authentication. If authentication
# is on, only checks the password. $URL is the address of etcd's JSON API for users. The arguments
# are further options for curl. After a failure, Kubernetes runs this script again.

# Sends the body $2 to the method $1. Only the answer to a successful call has a header.
call() {
  method=$1 body=$2
  shift 2
  answer=$(printf %s "$body" |
    curl --silent --show-error --max-time 30 --data-binary @- "$@" "$URL/$method" 2>&1) || return 1
  case $answer in *'"header"'*) return 0 ;; *) return 1 ;; esac
}
fail() {
  echo "cannot turn on authentication: $URL/$method: $answer" >&2
  exit 1
}

# A secret that was made from a file often ends with a line break, which is no part of the password.
password=$(LC_ALL=C awk 'BEGIN {
  for (i = 1; i < 128; i++) if (i < 32 || i == 34 || i == 92) code[sprintf("%c", i)] = i
  text = ENVIRON["PASSWORD"]
  sub(/[\r\n]+$/, "", text)
  for (i = 1; i <= length(text); i++) {
    c = substr(text, i, 1)
    if (c in code) printf "%cu%04x", 92, code[c]; else printf "%s", c
  }
}')
if [ -z "$password" ]; then
  echo "the password of root is empty: correct the secret of auth.rbac" >&2
  exit 1
fi
root="{\"name\":\"root\",\"password\":\"$password\"}"

attempts=30
until call status '{}' "$@"; do
  attempts=$((attempts - 1))
  [ "$attempts" -gt 0 ] || fail
  echo "waiting for the members: $answer"
  sleep 2
done
case $answer in *'"enabled":true'*)
  call authenticate "$root" "$@" && exit 0
  echo "authentication is on, but root cannot log in with the password of auth.rbac: $answer" >&2
  echo "if the password is wrong, correct the setting, or run 'etcdctl user passwd root'" >&2
  exit 1
esac

if ! call user/add "$root" "$@"; then
  # An existing user may have a password that nobody knows.
  case $answer in *'already exists'*) call user/changepw "$root" "$@" || fail ;; *) fail ;; esac
fi
call user/grant '{"user":"root","role":"root"}' "$@" || fail
call enable '{}' "$@" || fail
echo "authentication is on"
