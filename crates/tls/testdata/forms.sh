#!/bin/bash
# Prints forms.txt: certificates and keys for the tests in src/verify/tests.rs. Needs faketime and
# OpenSSL 3.0; newer releases no longer make version 1. The keys protect nothing.
#
# A line "== NAME" begins a file. A line "== NAME AUTHORITY KEY VERDICT" begins the chain of a
# client or server. All certificates are valid from 2020 to 2119.
set -euo pipefail
dir=$(mktemp -d) && trap 'rm -r "$dir"' EXIT && cd "$dir"
ssl() { faketime 2020-01-01 openssl "$@"; }
keep() { echo "== $*" && tee "$1"; }
names='subjectAltName=DNS:a.etcd'
# sign COMMON_NAME AUTHORITY KEY EXTENSIONS [FLAGS]
sign() {
    printf '%b\n' "$4" >extensions
    ssl req -new -key "$3.key" -subj "/CN=$1" |
        ssl x509 -req -CA "$2.ca" -CAkey "$2.key" -days 36500 ${4:+-extfile extensions} "${@:5}"
}
# form VERDICT NAME AUTHORITY KEY EXTENSIONS [FLAGS]
form() { sign alice "${@:3}" | keep "$2" "$3.ca" "$4.key" "$1"; }
# x509 COMMON_NAME KEY [FLAGS]
x509() { ssl req -x509 -subj "/CN=$1" -key "$2.key" -days 36500 "${@:3}"; }

for curve in p256:prime256v1 p384:secp384r1 p521:secp521r1 p224:secp224r1 own:prime256v1; do
    ssl ecparam -genkey -name "${curve#*:}" | keep "${curve%:*}.key"
done
for bits in 1024 2048 5120; do ssl genrsa $bits | keep rsa$bits.key; done
ssl genrsa -traditional 2560 | keep rsa2560.key
ssl genpkey -algorithm ed25519 | keep ed25519.key
for key in p256 p384 p521 p224 rsa1024 rsa2048 ed25519; do x509 authority $key | keep $key.ca; done

for key in p256 p384 p521 rsa2048; do
    for hash in sha224 sha256 sha384 sha512; do form good $key-$hash $key own $names -$hash; done
done
for hash in sha512-224 sha512-256; do form good rsa2048-$hash rsa2048 own $names -$hash; done
pss=(-sigopt rsa_padding_mode:pss -sigopt)
form good pss rsa2048 own $names "${pss[@]}" rsa_pss_saltlen:digest

# Java's keys lack the public key.
for key in p256 p384 p521; do
    ssl ec -in $key.key -no_public | ssl pkcs8 -topk8 -nocrypt | keep java-$key.key
done
for key in p521 rsa2560 rsa5120 java-p{256,384,521}; do form good key-$key ed25519 $key $names; done
sed 's/PRIVATE/Ed25519 &/' ed25519.key | keep cfssl.key
sign alice p256 ed25519 $names | keep key-of-cfssl p256.ca cfssl.key good
sed 's/PRIVATE/RSA &/' rsa2048.key | keep mislabelled.key
sign alice p256 rsa2048 $names | keep key-mislabelled p256.ca mislabelled.key good

form good wildcard p256 own 'subjectAltName=DNS:*.etcd,DNS:*.0.0.1'
form good any-purpose p256 own "$names\nextendedKeyUsage=anyExtendedKeyUsage"
form good policies p256 own "$names\ncertificatePolicies=critical,1.2.3"
x509 alice own -addext $names -CA p256.ca -CAkey p256.key | keep ca-flag p256.ca own.key good
x509 alice own -addext $names | keep listed listed own.key good
form nameless version-1 rsa2048 own ''
ssl req -new -key own.key -subj /CN=alice | ssl x509 -req -key own.key -days 36500 |
    keep listed-version-1 listed-version-1 own.key nameless

# below VERDICT NAME EXTENSIONS_OF_THE_ISSUER EXTENSIONS
below() {
    cp p384.key middle.key && sign middle p256 middle "$3" >middle.ca
    sign alice middle own "$4" | cat - middle.ca | keep "$2" p256.ca own.key "$1"
}
ca=basicConstraints=CA:TRUE
below nameless version-1-in-a-chain $ca ''
below bad issuer-of-version-1 '' ''
below bad issuer-without-ca-flag $names ''
below bad wildcard-beyond-constraints "$ca\nnameConstraints=permitted;DNS:other" \
    'subjectAltName=DNS:*.etcd'
below bad wildcard-over-excluded-name "$ca\nnameConstraints=excluded;DNS:a.etcd" \
    'subjectAltName=DNS:*.etcd'
form bad ca-flag-for-mail p256 own "$names\n$ca\nextendedKeyUsage=emailProtection"
form bad critical-extension p256 own "$names\n$ca\n1.2.3=critical,ASN1:NULL"
form bad sha1 rsa2048 own $names -sha1
form bad long-salt rsa2048 own $names "${pss[@]}" rsa_pss_saltlen:max
form bad short-authority rsa1024 own $names -sha224
form bad authority-on-p224 p224 own $names
form bad short-key p256 rsa1024 $names
ssl ec -in own.key -aes128 -passout pass:secret | keep encrypted.key
sign alice p256 own $names | keep encrypted-key p256.ca encrypted.key bad

printf '[ca]\ndefault_ca=own\n[own]\ndatabase=index\ndefault_md=sha256\n' >config && touch index
revoking=(ca -config config -cert rsa2048.ca -keyfile rsa2048.key)
ssl "${revoking[@]}" -gencrl -crldays 36500 | keep empty.crl
ssl "${revoking[@]}" -revoke version-1 >&2
ssl "${revoking[@]}" -gencrl -crldays 36500 | keep version-1.crl
