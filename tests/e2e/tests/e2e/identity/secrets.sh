# Functions that make certificates with openssl and mount them as the kubelet mounts a Secret.

P256='ecparam -genkey -name prime256v1'

# sign NAME ISSUER KEYGEN EXTENSIONS: writes NAME.key and NAME.crt; self-signed if ISSUER is NAME.
sign() {
    openssl $3 >"$1.key"
    printf '%b\n' "$4" >extensions
    if [ "$1" = "$2" ]; then issuer="-signkey $1.key"; else issuer="-CA $2.crt -CAkey $2.key -CAcreateserial"; fi
    openssl req -new -key "$1.key" -subj "/CN=$1" | openssl x509 -req $issuer -days 90 -extfile extensions -out "$1.crt"
}

# authority NAME KEYGEN: the root NAME and the intermediate NAME-issuer.
authority() {
    sign "$1" "$1" "$2" 'basicConstraints=critical,CA:true'
    sign "$1-issuer" "$1" "$2" 'basicConstraints=critical,CA:true'
}

# secret ROLE AUTHORITY ROOTS KEYGEN SANS [USAGES]: swaps a new Secret into certs/ROLE.
secret() {
    sign leaf "$2-issuer" "$4" "subjectAltName=$5\nextendedKeyUsage=${6:-serverAuth,clientAuth}"
    data=$(mktemp -d "certs/$1/..XXXXXX")
    cat leaf.crt "$2-issuer.crt" >"$data/tls.crt"
    cat $3 >"$data/ca.crt"
    mv leaf.key "$data/tls.key"
    ln -s "${data##*/}" "certs/$1/..data_tmp"
    mv -T "certs/$1/..data_tmp" "certs/$1/..data"
    for file in tls.crt tls.key ca.crt; do [ -L "certs/$1/$file" ] || ln -s "..data/$file" "certs/$1/$file"; done
    rm -f "certs/$1/ca.pem" "certs/$1/cert.pem" "certs/$1/cert.key"
}

# secrets AUTHORITY ROOTS: a Secret for each role, each with another key type.
secrets() {
    secret coordinator "$1" "$2" 'genrsa -traditional 2048' DNS:millrace,DNS:coordinator.k.millrace
    secret prefill "$1" "$2" "$P256" DNS:millrace,URI:millrace://k/prefill
    secret decode "$1" "$2" 'genpkey -algorithm ed25519' DNS:millrace,DNS:decode.k.millrace
    secret admin "$1" "$2" 'ecparam -genkey -name secp384r1' URI:millrace://k/admin clientAuth
}
