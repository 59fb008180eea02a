#!/bin/sh
# Writes the certificates and bundles of client_tls_test.c into the folder $1.
set -eu
mkdir -p "$1"
cd "$1"
rm -f ./*.index*
cat >openssl.cnf <<'END'
[ca]
default_ca = cluster
[cluster]
database = $ENV::CA.index
certificate = $ENV::CA.pem
private_key = $ENV::CA.key
new_certs_dir = .
serial = serial
rand_serial = yes
default_md = sha256
default_crl_days = 1
policy = subject
[subject]
commonName = supplied
organizationalUnitName = optional
organizationName = optional
[authority]
basicConstraints = critical, CA:true
keyUsage = critical, keyCertSign, cRLSign
[member]
extendedKeyUsage = serverAuth, clientAuth
END

ca() {
    CA=$signer openssl ca -config openssl.cnf -batch -notext "$@" 2>log || { cat log && exit 1; }
}

# NAME SUBJECT FIRST_YEAR LAST_YEAR OPTION...
issue() {
    name=$1 subject=$2 from=${3}0101000000Z until=${4}1231235959Z
    shift 4
    openssl req -new -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj "$subject" \
        -keyout "$name.key" -out request 2>log
    ca -in request -out "$name.pem" -startdate "$from" -enddate "$until" -extensions member "$@"
}

# Both have one name, so that only their signatures differ.
for signer in other ours; do
    touch $signer.index
    issue $signer /CN=cluster 2000 9999 -selfsign -extensions authority
    issue $signer-node /CN=n/OU=node 2000 9999
    ca -gencrl -out $signer.crl
done
issue expired /CN=expired/OU=node 2001 2002
issue future /CN=future/OU=node 2090 2091
issue operator /CN=operator/OU=operator 2000 9999
issue client /CN=door/OU=client/O=0123456789abcdef 2000 9999
cat client.pem client.key ours.pem ours.crl >client.bundle
cat client.pem expired.key ours.pem ours.crl >wrong-key.bundle
cat client.pem client.key other.pem other.crl >wrong-authority.bundle
cat client.pem client.key ours.pem other.crl >wrong-list.bundle
cat ours-node.pem ours-node.key ours.pem ours.crl >node.bundle
head -c 700 client.bundle >truncated.bundle
sed '3s/^..../!!!!/' client.bundle >garbled.bundle
cat ours.pem ours.crl >accepts.trust
cat other.pem other.crl >foreign.trust
ca -revoke ours-node.pem
ca -revoke client.pem
ca -gencrl -out revoked.crl
cat ours.pem revoked.crl >revokes.trust
openssl crl -in revoked.crl -outform DER -out revoked.der
openssl crl -in other.crl -outform DER -out other.der
