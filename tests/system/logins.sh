# Logs in with kcat, curl and grpcurl. `logins.rs` provides the variables, and the certificates in
# the current directory.

# Fails unless a command prints a text: `expect TEXT COMMAND...`.
expect() {
    local printed
    printed=$("${@:2}" 2>&1) || true
    [[ $printed == *"$1"* ]] || { echo "${*:2} has not printed '$1', but: $printed" && false; }
}

# Writes a record, and reads it back: `exchange VALUE OPTION...`.
exchange() {
    local options=(
        -b "$NODE" -t orders -X ssl.ca.location=tls/ca.crt -X message.timeout.ms=20000 "${@:2}"
    )
    echo "$1" | kcat -P "${options[@]}" && kcat -C -o -1 -e -f 'read %s\n' "${options[@]}"
}
with_password() {
    exchange "$1" -X security.protocol=SASL_SSL -X sasl.mechanism="$1" \
        -X sasl.username=shop -X sasl.password="$2"
}

for mechanism in PLAIN SCRAM-SHA-256 SCRAM-SHA-512; do
    expect "read $mechanism" with_password $mechanism "$TOKEN"
    expect 'SASL authentication error' kcat -L -m 3 -b "$NODE" -X ssl.ca.location=tls/ca.crt \
        -X security.protocol=SASL_SSL -X sasl.mechanism=$mechanism -X sasl.username=shop \
        -X sasl.password=quipu_shop_00000000000000000000000000000000
done
expect 'read PLAIN' with_password PLAIN "$JWT"
expect 'read SSL' exchange SSL -X security.protocol=SSL \
    -X ssl.certificate.location=shop.crt -X ssl.key.location=shop.key
# The librdkafka of Debian is built without OpenID Connect, unlike the librdkafka of the Python
# package.
library=$(python -c 'import confluent_kafka as k; print(k.__path__[0])').libs
LD_PRELOAD=$(echo "$library"/librdkafka*) \
    expect 'read OAUTHBEARER' exchange OAUTHBEARER -X security.protocol=SASL_SSL \
    -X sasl.mechanism=OAUTHBEARER -X sasl.oauthbearer.method=oidc \
    -X sasl.oauthbearer.token.endpoint.url="$ISSUER/token" \
    -X sasl.oauthbearer.client.id=shop -X sasl.oauthbearer.client.secret=any

post() {
    curl --silent --show-error --cacert tls/ca.crt --data cup "$@" "https://$NODE/topics/orders"
}
expect '"offset"' post --header "Authorization: Bearer $JWT"
expect '"offset"' post --user "shop:$TOKEN"
expect '"offset"' post --cert shop.crt --key shop.key
expect '"offset"' post --cert shop.crt --key shop.key --tls-max 1.2
# The node refuses these requests before it has read their bodies. Over HTTP/2, curl 7 then
# sometimes drops the response.
expect 'no user has the identity' post --http1.1 --cert stranger.crt --key stranger.key
# Another website can point its own name at the node, and a browser would show the certificate.
expect 'no node has the name' post --http1.1 --cert shop.crt --key shop.key \
    -H 'Host: evil.example' -H 'Sec-Fetch-Site: same-origin'
expect 'curl: (' post --cert forged.crt --key forged.key
expect 'status 200' curl --silent --cacert tls/ca.crt --aws-sigv4 aws:amz:eu-1:sqs \
    --user any:any --write-out 'status %{http_code}' \
    --header "X-Amz-Security-Token: $JWT" --header 'X-Amz-Target: AmazonSQS.ListQueues' \
    --data '{}' "https://$NODE/"

list() { grpcurl -cacert tls/ca.crt "$@" "$NODE" quipu.v1.TopicService/ListTopics; }
expect '"orders"' list -H "authorization: Bearer $JWT"
expect '"orders"' list -cert shop.crt -key shop.key
expect 'no user has the identity' list -cert stranger.crt -key stranger.key
