#!/bin/sh
# Writes the files for Knot and the DNS providers into the current directory. Usage: zones.sh ADDRESS
set -eu
address=$1
key=$(head -c 32 /dev/urandom | base64)

cat >knot.conf <<EOF
server:
  rundir: $PWD
  listen: $address@53
database:
  storage: $PWD
key:
  - id: shoal
    algorithm: hmac-sha256
    secret: $key
acl:
  - id: update
    key: shoal
    action: update
template:
  - id: default
    storage: $PWD
    acl: update
zone:
  - domain: shoal.test
  - domain: example.com
  - domain: example.org
EOF

for zone in shoal.test example.com example.org; do
    printf '%s\n' "@ 1 SOA ns admin 1 60 60 60 1" "@ 1 NS ns" "ns 1 A $address" >"$zone.zone"
done
echo "_acme-challenge.alias 1 CNAME target" >>shoal.test.zone
echo "cdn 1 A $address" >>example.org.zone

printf '%s\n' "SERVER=$address" TSIG_KEY=shoal "TSIG_SECRET=$key" >rfc2136.env
printf '%s\n' "SERVER=$address" TSIG_KEY=shoal TSIG_SECRET=d3Jvbmcga2V5 >wrong.env
printf '%s\n' "DDNS_SERVER=$address" "AUTH_TOKEN=hmac-sha256:shoal:$key" >ddns.env

# `hold STEP ADDRESS` blocks once if the file hold-STEP exists. It writes the address to held-STEP, and waits until that
# file is removed.
cat >hold <<'EOF'
#!/bin/sh
cd "$(dirname "$0")"
rm "hold-$1" 2>/dev/null || exit 0
sleep 0.5
echo "$2" >"held-$1"
while [ -e "held-$1" ]; do sleep 0.2; done
EOF

mkdir bin
cat >bin/nsupdate <<'EOF'
#!/bin/sh
hold=$(dirname "$0")/../hold
script=$(cat)
step=$(echo "$script" | awk '$1 == "update" { print $2 }')
"$hold" "before-$step" "$(hostname -I)"
echo "$script" | PATH=${PATH#*:} nsupdate "$@" || exit
"$hold" "$step" "$(hostname -I)"
EOF
chmod +x hold bin/nsupdate
