#!/usr/bin/env bash
# Installs the missing packages that a make target needs, on Debian and its derivatives. Anything
# that the script cannot install is reported before it starts. It is safe to run repeatedly.
# Every mode includes the build tools.
#
#   deploy/setup.sh build     build Komainu
#   deploy/setup.sh dns       also build the program for DNS providers
#   deploy/setup.sh deb       build the Debian package
#   deploy/setup.sh packages  build all packages for this machine's architecture
#   deploy/setup.sh rootfs    create a minimal Debian (without the build tools)
#   deploy/setup.sh dist      build all packages for x86-64 and arm64
#   deploy/setup.sh image     build the package and the VM images
#   deploy/setup.sh demo      run the demo
#   deploy/setup.sh docs      build the manual as a site (only mdBook, without the build tools)
#   deploy/setup.sh lint      run the linters
#   deploy/setup.sh core      run the tests of `make test`
#   deploy/setup.sh test      run the tests of CI
#   deploy/setup.sh container run the witness's image in podman
#   deploy/setup.sh browser   run the tests of the console in a browser
#   deploy/setup.sh http      run the tests that use a browser and testssl.sh
#   deploy/setup.sh ansible   run the example playbooks
#   deploy/setup.sh recipes   run the recipes against real database and mail servers
#   deploy/setup.sh applications  run the tests with real applications (needs micromamba)
#   deploy/setup.sh kubernetes    run the tests with a real Kubernetes cluster (needs micromamba)
#   deploy/setup.sh dns-servers   run the DNS challenge against BIND and PowerDNS
#   deploy/setup.sh haproxy-3.0   run the tests on Debian 13's HAProxy
#   deploy/setup.sh login     test the console's login with real directories and providers
#   deploy/setup.sh clients   also to generate and run API clients
#   deploy/setup.sh service   test the systemd service in containers
#   deploy/setup.sh vm        run the tests in virtual machines
#   deploy/setup.sh platforms also in virtual machines for arm64
#   deploy/setup.sh appliance test the VM image
#   deploy/setup.sh bench     run the benchmarks, including nftables, HAProxy and Caddy for comparison
#   deploy/setup.sh vm-bench  run the comparison with IPVS in a virtual machine
#   deploy/setup.sh chaos     run the chaos tests, including keepalived for comparison
#   deploy/setup.sh model     check the model of standalone mode (only Spin and a C compiler)
set -eu
cd "$(dirname "$0")/.."

case "${1:-build}" in
    build) want="build" ;;
    dns) want="build dns" ;;
    dns-servers) want="build dns root test dns-servers" ;;
    deb) want="build deb" ;;
    packages) want="build deb rpm witness" ;;
    dist) want="build deb rpm witness arm64 dns-arm64" ;;
    rootfs) want="root rootfs" ;;
    image) want="build root deb rootfs image" ;;
    demo) want="build root" ;;
    docs) want="" ;;
    lint) want="build dns lint" ;;
    core) want="build root core" ;;
    test) want="build root test" ;;
    container) want="build root test witness container" ;;
    browser) want="build root test browser" ;;
    http) want="build root test browser http" ;;
    clients) want="build root test clients" ;;
    ansible) want="build root test ansible" ;;
    recipes) want="build root test recipes" ;;
    applications) want="build root test applications" ;;
    kubernetes) want="build root test kubernetes" ;;
    haproxy-3.0) want="build root test haproxy-3.0" ;;
    login) want="build root test login" ;;
    service) want="build root test deb rpm rootfs service" ;;
    vm) want="build root test deb rootfs vm" ;;
    platforms) want="build root test deb rootfs vm arm64 arm64-vm" ;;
    appliance) want="build root test deb rootfs image vm" ;;
    bench) want="build root test bench" ;;
    vm-bench) want="build root test bench vm" ;;
    chaos) want="build root test chaos" ;;
    model) want="model" ;;
    *) echo "setup.sh: invalid mode \"$1\": expected one of those at the top of $0" >&2; exit 2 ;;
esac

# Prints the requirements of a group, one per line:
# command or file that shows the package is installed | package | purpose
needs() {
    case "$1" in
        build) cat <<'TXT'
cc|gcc|compiles the C parts of dependencies
clang|clang|compiles the eBPF program of the tc and xdp data paths
/usr/include/linux/bpf.h|linux-libc-dev|kernel headers for the eBPF program
protoc|protobuf-compiler|compiles the .proto files of Komainu and raft
/usr/include/google/protobuf/any.proto|libprotobuf-dev|the well-known types that the .proto files import
TXT
        ;;
        dns) cat <<'TXT'
/usr/include/openssl/ssl.h|libssl-dev|TLS for the clients of the DNS providers
pkg-config|pkgconf|finds that library
TXT
        ;;
        dns-arm64) cat <<'TXT'
/usr/lib/aarch64-linux-gnu/libssl.so|libssl-dev:arm64|TLS for the clients of the DNS providers on arm64
TXT
        ;;
        dns-servers) cat <<'TXT'
/usr/sbin/named|bind9|DNS server that accepts signed dynamic updates
dig|bind9-dnsutils|queries the DNS servers
pdns_server|pdns-server|DNS server with an HTTP API
/usr/share/pdns-backend-sqlite3/schema|pdns-backend-sqlite3|stores the zones of that server
TXT
        ;;
        model) cat <<'TXT'
cc|gcc|compiles the verifier that Spin generates
spin|spin|checks the model of standalone mode
TXT
        ;;
        lint) cat <<'TXT'
clang-format|clang-format|checks the formatting of the C code
mypy|mypy|checks the types of the test runner
shellcheck|shellcheck|checks the test scripts
TXT
        ;;
        container) cat <<'TXT'
podman|podman|runs the witness's image
runc|runc|is podman's runtime
iptables|iptables|publishes the ports of a container
TXT
            ;;
        core) cat <<'TXT'
python3|python3|runs the test runner
curl|curl|sends HTTP requests through the VIP
ip|iproute2|changes interfaces while the data path uses them
haproxy|haproxy|proxies services in mode http
openssl|openssl|creates keys, and checks that old TLS versions are rejected
TXT
        ;;
        test) needs core; cat <<'TXT'
jq|jq|used by the hooks for Azure and Hetzner Cloud
nft|nftables|provides a host firewall on a balancer
/etc/protocols|netbase|lets nft resolve protocol names
nginx|nginx-light|is a second web server behind the HTTP services
apache2|apache2-bin|backend web server for HTTP tests; only the binary, no service is started
bird|bird2|announces VIPs over BGP and acts as the upstream router
pebble|pebble|ACME certificate authority for tests
tinyproxy|tinyproxy-bin|outbound proxy for tests; only the binary, no service is started
redis-check-rdb|redis-tools|contains the Redis server; only the binary, no service is started
dnsmasq|dnsmasq-base|DNS server behind the VIP; only the binary, no service is started
promtool|prometheus|checks the alerting rules and the dashboard
h2load|nghttp2-client|sends concurrent HTTP/2 requests on one connection
/usr/lib/python3/dist-packages/websockets|python3-websockets|a WebSocket client and server
/usr/lib/python3/dist-packages/prometheus_client|python3-prometheus-client|parses the metrics with an independent library
TXT
        ;;
        browser) cat <<'TXT'
chromium|chromium|runs the browser tests
TXT
        ;;
        http) cat <<'TXT'
certutil|libnss3-tools|adds the test CA to the browser's trust store
testssl|testssl.sh|audits the TLS settings
/usr/sbin/named|bind9|DNS server that accepts signed dynamic updates
nsupdate|bind9-dnsutils|sends dynamic DNS updates
TXT
        ;;
        clients) cat <<'TXT'
java|default-jre-headless|runs OpenAPI Generator
go|golang-go|builds the generated Go client
/usr/share/doc/python3-venv|python3-venv|holds the generator and the Python client's packages
TXT
        ;;
        ansible) cat <<'TXT'
ansible-playbook|ansible-core|runs the example playbooks
TXT
        ;;
        recipes) cat <<'TXT'
unshare|util-linux|runs each server in its own namespaces
location|location|exports the networks of a country
/usr/share/libloc-location/location.db|libloc-database|the countries of the networks
fail2ban-client|fail2ban|blocks the clients that it finds in the access log
/lib/systemd/systemd-journald|systemd|stores that log
/usr/lib/python3/dist-packages/systemd|python3-systemd|lets fail2ban read the journal
TXT
        ;;
        haproxy-3.0) cat <<'TXT'
patchelf|patchelf|makes Debian 13's HAProxy use its own libraries
/usr/share/keyrings/debian-archive-keyring.gpg|debian-archive-keyring|verifies the signatures of Debian packages
TXT
        ;;
        login) cat <<'TXT'
unshare|util-linux|runs the servers in their own namespaces
chromium|chromium|the browser
glewlwyd|glewlwyd|an OpenID provider
slapd|slapd|an LDAP server
samba|samba|Active Directory
winbindd|winbind|is needed to provision Active Directory
/usr/share/samba/setup/ad-schema|samba-ad-provision|the schema of Active Directory
/usr/share/doc/samba-dsdb-modules|samba-dsdb-modules|the database modules of Active Directory
/usr/share/doc/samba-vfs-modules|samba-vfs-modules|are needed to provision Active Directory
ldbmodify|ldb-tools|edits an account in Active Directory
oathtool|oathtool|generates TOTP codes
zbarimg|zbar-tools|scans the QR code
TXT
        ;;
        kubernetes) cat <<'TXT'
unshare|util-linux|runs each node in its own namespaces
etcd|etcd-server|stores the objects of the API server
containerd|containerd|runs the pods
runc|runc|is containerd's runtime
/usr/lib/cni/ptp|containernetworking-plugins|connects the pods
TXT
        ;;
        applications) cat <<'TXT'
unshare|util-linux|runs each application in its own namespaces
/usr/lib/nginx/modules/ngx_http_modsecurity_module.so|libnginx-mod-http-modsecurity|the web application firewall
/usr/share/modsecurity-crs|modsecurity-crs|the rules of that firewall
gdnsd|gdnsd|DNS server that selects one of two sites
dig|bind9-dnsutils|queries that server
/usr/lib/ipsec/charon|strongswan-charon|IKEv2 client and gateway
swanctl|strongswan-swanctl|configures strongSwan
/usr/lib/ipsec/plugins/libstrongswan-kernel-libipsec.so|libcharon-extra-plugins|handles ESP on kernels without IPsec
xrdp|xrdp|Remote Desktop server
xfreerdp|freerdp2-x11|Remote Desktop client
Xvfb|xvfb|provides a display for that client
java|default-jre-headless|runs Tomcat
/usr/share/tomcat10/bin/catalina.sh|tomcat10-common|Tomcat; only the program, no service is started
TXT
        ;;
        deb) cat <<'TXT'
readelf|binutils|determines the package's architecture and glibc version
TXT
        ;;
        rpm) cat <<'TXT'
rpmbuild|rpm|builds the RPM
TXT
        ;;
        witness) cat <<'TXT'
jq|jq|writes the manifest of the witness's image
/usr/share/ca-certificates/mozilla|ca-certificates|the root certificates in that image
TXT
        ;;
        arm64) cat <<'TXT'
aarch64-linux-gnu-gcc|gcc-aarch64-linux-gnu|compiles and links for arm64
/usr/aarch64-linux-gnu/include/stdio.h|libc6-dev-arm64-cross|the C library for arm64
TXT
        ;;
        arm64-vm) cat <<'TXT'
qemu-system-aarch64|qemu-system-arm|runs the arm64 virtual machines
qemu-aarch64-static|qemu-user-static|runs the scripts of arm64 packages while their root file system is built
arch-test|arch-test|tells mmdebstrap whether arm64 programs can run
TXT
        ;;
        rootfs) cat <<'TXT'
mmdebstrap|mmdebstrap|creates a Debian root file system
/usr/share/keyrings/debian-archive-keyring.gpg|debian-archive-keyring|verifies the signatures of Debian packages
TXT
        ;;
        image) cat <<'TXT'
sfdisk|fdisk|writes the image's partition table
mke2fs|e2fsprogs|creates ext4 file systems for VM disks
mkfs.vfat|dosfstools|creates the EFI system partition
mcopy|mtools|copies files to the EFI system partition
grub-mkimage|grub-common|builds the image's boot loader
/usr/lib/grub/i386-pc|grub-pc-bin|GRUB modules for BIOS boot
/usr/lib/grub/x86_64-efi|grub-efi-amd64-bin|GRUB modules for UEFI boot
qemu-img|qemu-utils|converts the image to hypervisor formats
TXT
        ;;
        service) cat <<'TXT'
systemd-nspawn|systemd-container|boots containers
TXT
        ;;
        bench) cat <<'TXT'
nft|nftables|a baseline for the benchmarks
conntrackd|conntrackd|gives nftables a standby in the benchmarks
haproxy|haproxy|a baseline for the benchmarks
caddy|caddy|a baseline for the benchmarks
ipvsadm|ipvsadm|configures IPVS, a baseline for the benchmarks
ethtool|ethtool|gives a veth device one queue per CPU
wrk|wrk|generates HTTP load
ab|apache2-utils|generates HTTP load with one connection per request
TXT
        ;;
        chaos) cat <<'TXT'
nft|nftables|forwards traffic in the keepalived comparison
keepalived|keepalived|provides VRRP failover for comparison
conntrackd|conntrackd|synchronises connections in the keepalived comparison
/usr/lib/ipsec/charon|strongswan-charon|an IPsec gateway behind a floating IP
swanctl|strongswan-swanctl|configures that gateway
conntrack|conntrack|flushes the connection table to simulate a power failure
TXT
        ;;
        vm) cat <<'TXT'
qemu-system-x86_64|qemu-system-x86|runs the virtual machines
/usr/share/doc/busybox-static|busybox-static|provides the shell and tools inside the VMs
mkfs.ext4|e2fsprogs|creates ext4 file systems for VM disks
ssh|openssh-client|logs in to VMs booted from the image
TXT
        ;;
    esac
}

there() { PATH="$PATH:/usr/sbin:/sbin" command -v "$1" >/dev/null 2>&1; }

# Report everything that this script cannot install before starting any slow installation.
unmet=""
lacks() { echo "setup: $1" >&2; unmet=1; }
newest() { printf '%s\n' "$@" | sort -V | tail -n 1; }

rust=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)
if ! there cargo; then
    lacks "cargo is missing: install Rust from https://rustup.rs (rust-toolchain.toml names the version)"
elif ! version=$(cargo --version 2>&1); then
    lacks "failed to run cargo: $version"
else
    version=$(echo "$version" | cut -d ' ' -f 2)
    [ "$(newest "$version" "$rust")" = "$version" ] ||
        lacks "cargo $version is too old, $rust is needed: install Rust from https://rustup.rs, which installs the version in rust-toolchain.toml"
fi

missing=""
for group in $want; do
    case "$group" in
        root)
            [ "$(id -u)" = 0 ] || there sudo || lacks "network namespaces require root, and sudo is not installed: run this as root"
            ;;
        browser | login)
            # Debian's own Node.js is older.
            node=$(cat .node-version)
            version=$(node --version 2>/dev/null) || version=v0
            { there npm && [ "$(newest "${version#v}" "$node")" = "${version#v}" ]; } ||
                lacks "the browser tests need Node.js $node or later with npm: install it from https://nodejs.org"
            ;;
        arm64)
            target=aarch64-unknown-linux-gnu
            [ -d "$(rustc --print sysroot)/lib/rustlib/$target" ] || { there rustup && rustup target add $target; } ||
                lacks "Rust's standard library for arm64 is missing: rustup target add $target"
            ;;
        lint)
            for tool in clippy fmt; do
                cargo "$tool" --version >/dev/null 2>&1 && continue
                component=$([ "$tool" = fmt ] && echo rustfmt || echo "$tool")
                { there rustup && rustup component add "$component"; } ||
                    lacks "cargo $tool is missing: rustup component add $component"
            done
            ;;
    esac
    while IFS='|' read -r probe package why; do
        case "$probe" in
            "") continue ;;
            /*) [ -e "$probe" ] && continue ;;
            *) there "$probe" && continue ;;
        esac
        echo "setup: $package is missing ($why)"
        missing="$missing $package"
    done <<TXT
$(needs "$group")
TXT
done

if [ "${1:-}" = recipes ] && ! there apt-get; then
    lacks "apt-get is not available: the recipe tests need Debian's server packages"
fi
# Debian packages neither oauth2-proxy nor Vault.
conda_packages=""
if [ "${1:-}" = applications ] && ! { [ -x target/applications/bin/oauth2-proxy ] && [ -x target/applications/bin/vault ]; }; then
    conda_packages="oauth2-proxy=7 vault=2"
    there micromamba ||
        lacks "micromamba is missing: install it, or put the programs oauth2-proxy and vault into target/applications/bin"
fi
if [ "${1:-}" = kubernetes ] && ! [ -x target/kubernetes/bin/kube-apiserver ]; then
    conda_packages="kubernetes-server=1.34 kubernetes-node=1.34 kubernetes-client=1.34"
    there micromamba || lacks "micromamba is missing: install it, or put the programs of Kubernetes into target/kubernetes/bin"
fi
if [ -n "$missing" ]; then
    if ! there apt-get; then
        lacks "apt-get is not available: install these packages with your package manager and try again:$missing"
    elif [ "$(id -u)" != 0 ] && ! there sudo; then
        lacks "sudo is not installed: install these packages as root:$missing"
    fi
fi
[ -z "$unmet" ] || exit 1

sudo=$([ "$(id -u)" = 0 ] || echo "sudo")
if [ -n "$missing" ]; then
    case "$missing" in *:arm64*) $sudo dpkg --add-architecture arm64 ;; esac
    # Set the variable with env, because sudo clears the environment.
    $sudo env DEBIAN_FRONTEND=noninteractive apt-get update -qq
    # The tests start these daemons themselves. Keep their system services from starting, both now
    # and at boot.
    units=""
    for package in $missing; do
        case "$package" in
            bird2) units="$units bird.service" ;;
            nginx-light) units="$units nginx.service" ;;
            strongswan-charon) units="$units strongswan-starter.service" ;;
            samba) units="$units smbd.service nmbd.service samba-ad-dc.service" ;;
            etcd-server) units="$units etcd.service" ;;
            bind9) units="$units named.service" ;;
            pdns-server) units="$units pdns.service" ;;
            xrdp) units="$units xrdp.service xrdp-sesman.service" ;;
            location) units="$units location-update.service location-update.timer" ;;
            haproxy | caddy | keepalived | conntrackd | prometheus | gdnsd | glewlwyd | slapd | winbind | fail2ban) units="$units $package.service" ;;
        esac
    done
    if [ -n "$units" ] && [ -d /run/systemd/system ]; then
        trap '$sudo systemctl unmask --quiet --runtime $units && $sudo systemctl disable --quiet $units || :' EXIT
        # shellcheck disable=SC2086  # word splitting is intended
        $sudo systemctl mask --quiet --runtime $units
    fi
    # shellcheck disable=SC2086  # word splitting is intended
    $sudo env DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends $missing
fi

# Without systemd, nothing registers QEMU as the interpreter of arm64 programs.
binfmt=/proc/sys/fs/binfmt_misc
if [ "${1:-}" = platforms ] && ! arch-test arm64 >/dev/null; then
    echo "setup: registering QEMU for arm64 programs in $binfmt, until the next boot"
    [ -e $binfmt/register ] || $sudo mount -t binfmt_misc binfmt_misc $binfmt
    $sudo sh -c "cat /usr/lib/binfmt.d/qemu-aarch64.conf >$binfmt/register"
fi

# Debian does not package mdBook 0.5. conda-forge has a binary, which saves compiling it.
mdbook=0.5.2
if [ "${1:-}" = docs ] && ! PATH="target/mdbook/bin:$PATH" mdbook --version 2>/dev/null | grep -q ' v0\.5\.'; then
    echo "setup: installing mdBook $mdbook into target/mdbook"
    if there micromamba; then
        micromamba create --quiet --yes --prefix "$PWD/target/mdbook" --channel conda-forge "mdbook=$mdbook"
    else
        cargo install --locked --root target/mdbook "mdbook@$mdbook"
    fi
fi

if [ -n "$conda_packages" ]; then
    echo "setup: installing from conda-forge into target/$1: $conda_packages"
    # shellcheck disable=SC2086  # word splitting is intended
    micromamba create --quiet --yes --prefix "$PWD/target/$1" --override-channels --channel conda-forge $conda_packages
fi

if [ "${1:-}" = haproxy-3.0 ]; then
    $sudo tests/servers/install-haproxy.sh trixie /usr/local/lib/komainu-tests/haproxy-3.0
fi

# Installing these servers would start services, create accounts and replace the machine's mail
# server. They are only unpacked, with the dependencies that the machine lacks, and
# tests/servers/enter.sh makes them visible to a test. Delete target/servers to update them.
servers="postgresql patroni python3-etcd etcd-server mariadb-server galera-4 postfix dovecot-imapd slapd ldap-utils"
if [ "${1:-}" = recipes ] && [ "$(cat target/servers/packages 2>/dev/null)" != "$servers" ]; then
    echo "setup: unpacking into target/servers: $servers"
    $sudo apt-get update -qq
    # shellcheck disable=SC2086  # word splitting is intended
    plan=$(LC_ALL=C apt-get install --simulate --no-install-recommends $servers)
    mkdir -p target/servers
    cd target/servers
    rm -rf packages root ./*.deb
    mkdir -p root/etc root/usr/bin root/usr/sbin root/usr/lib
    ln -s usr/bin usr/sbin usr/lib root/
    echo "$plan" | awk '$1 == "Inst" { print $2 }' | xargs -r apt-get download -qq -o APT::Sandbox::User="$(id -un)"
    for package in ./*.deb; do
        [ -e "$package" ] || continue
        dpkg-deb --fsys-tarfile "$package" | tar -x -p --keep-directory-symlink -C root
        rm "$package"
    done
    echo "$servers" >packages
fi
