#!/usr/bin/env bash
# Builds the container image of a witness from a binary, and prints the archive's path:
#
#   deploy/package/witness-image.sh target/release/komainu target/dist
#
# The archive is an OCI image layout that `podman load` and `docker load` read. It holds only the
# binary, the libraries that it needs and the root certificates, so no base image and no container tool is required.
# shellcheck source=deploy/package/common.sh
. "$(dirname "$0")/common.sh"

user=65532
state=/var/lib/komainu

# Copies the libraries that a program or library needs, and those that they need.
copy_libraries() {
    local name dir
    for name in $(readelf --dynamic "$1" | sed -n 's/.*(NEEDED).*\[\(.*\)\]/\1/p'); do
        [ ! -e "$root/lib/$name" ] || continue
        for dir in "/usr/$machine-linux-gnu/lib" "/lib/$machine-linux-gnu" /lib64 ""; do
            [ ! -e "$dir/$name" ] || break
        done
        [ -n "$dir" ] || { echo "witness-image.sh: $name for $machine is not installed" >&2; exit 1; }
        install -D -m 755 "$dir/$name" "$root/lib/$name"
        copy_libraries "$dir/$name"
    done
}

stage_files /usr
find "$root" -type f ! -path "$root/usr/bin/komainu" ! -name copyright ! -name 'licences-*' -delete
find "$root" -mindepth 1 -type d -empty -delete
loader=$(readelf --program-headers "$root/usr/bin/komainu" | sed -n 's/.*interpreter: \(.*\)\]/\1/p')
copy_libraries "$root/usr/bin/komainu"
[ -e "$root$loader" ] || { mkdir -p "$root${loader%/*}" && ln -s "/lib/${loader##*/}" "$root$loader"; }
# The witness sends the alert that both balancers are down. Only Mozilla's certificates are copied, because
# the bundle in /etc also has those of the build machine's owner.
mkdir -p "$root/etc/ssl/certs"
cat /usr/share/ca-certificates/mozilla/*.crt >"$root/etc/ssl/certs/ca-certificates.crt" ||
    { echo "witness-image.sh: the package ca-certificates is not installed" >&2; exit 1; }
for library in libc6 libgcc-s1 ca-certificates; do
    [ ! -e "/usr/share/doc/$library/copyright" ] ||
        install -D -m 644 "/usr/share/doc/$library/copyright" "$root/usr/share/doc/$library/copyright"
done
mkdir -p "$root/var/lib"
chmod -R go+rX "$root"

layout="$work/layout"
mkdir -p "$layout/blobs/sha256"
pack=(tar --sort=name --numeric-owner --mtime="@$built")
"${pack[@]}" --owner=0 --group=0 --create --file "$layout/layer" --directory "$root" .
mkdir -m 700 "$root$state"
"${pack[@]}" --owner=$user --group=$user --append --file "$layout/layer" --directory "$root" ".$state"

# Moves a file into the layout's blobs, and prints its descriptor.
store_blob() {
    local digest size
    digest=$(sha256sum <"$layout/$1" | cut -d' ' -f1)
    size=$(stat --format %s "$layout/$1")
    mv "$layout/$1" "$layout/blobs/sha256/$digest"
    jq -n --arg type "application/vnd.oci.image.$2" --arg digest "sha256:$digest" --argjson size "$size" \
        '{mediaType: $type, digest: $digest, size: $size}'
}

layer=$(store_blob layer layer.v1.tar)
jq -n --arg architecture "$debian_arch" --arg user "$user:$user" --arg state $state --argjson layer "$layer" \
    --arg version "$version" --arg created "$(date --utc --date "@$built" +%FT%TZ)" '{
        architecture: $architecture, os: "linux", created: $created,
        config: {
            User: $user, Entrypoint: ["/usr/bin/komainu", "witness"],
            Env: ["PATH=/usr/bin", "KOMAINU_NODE=unix:\($state)/run/admin.sock"],
            Labels: {"org.opencontainers.image.version": $version},
            Volumes: {($state): {}}, ExposedPorts: {"7800/tcp": {}, "7800/udp": {}}
        },
        rootfs: {type: "layers", diff_ids: [$layer.digest]}
    }' >"$layout/config"
config=$(store_blob config config.v1+json)
jq -n --argjson config "$config" --argjson layer "$layer" \
    '{schemaVersion: 2, mediaType: "application/vnd.oci.image.manifest.v1+json", config: $config, layers: [$layer]}' \
    >"$layout/manifest"
names=$(jq -n --arg version "${version//[^A-Za-z0-9._-]/-}" '["localhost/komainu-witness:" + ($version, "latest")]')
# Podman 4.3 rejects a compressed archive whose index has more than one name.
store_blob manifest manifest.v1+json | jq --argjson names "$names" \
    '{schemaVersion: 2, manifests: [. + {annotations: {"org.opencontainers.image.ref.name": $names[-1]}}]}' >"$layout/index.json"
echo '{"imageLayoutVersion": "1.0.0"}' >"$layout/oci-layout"
# Docker reads this file instead of the index.
jq -n --argjson names "$names" --argjson config "$config" --argjson layer "$layer" 'def blob: "blobs/" + (.digest | sub(":"; "/"));
    [{Config: ($config | blob), RepoTags: $names, Layers: [$layer | blob]}]' >"$layout/manifest.json"

rm -f "$out"/komainu-witness-*-"$machine".oci.tar.gz
package="$out/komainu-witness-$version-$machine.oci.tar.gz"
[ -n "${FAST_COMPRESSION:-}" ] && level=1 || level=9
"${pack[@]}" --owner=0 --group=0 --create --directory "$layout" blobs index.json manifest.json oci-layout |
    gzip -n"$level" >"$package"
echo "$package"
