#!/usr/bin/env bash
# In `make demo` and `make test`, cargo calls this script with each rustc command for the workspace's
# own packages. It needs bash, because dash drops variables whose names contain a hyphen.
#
# Incremental compilation slows the first build of a crate, and pays only from its second change on.
# The script therefore leaves it out until the crate has been built once. With CARGO_INCREMENTAL,
# cargo would build the whole workspace again when the value changes.
name="" suffix="" directory="" previous=""
first_build=()
for argument; do
    case "$previous $argument" in
        "--crate-name "*) name=$argument ;;
        "--out-dir "*) directory=$argument ;;
        "-C extra-filename="*) suffix=${argument#*=} ;;
    esac
    case "$previous $argument" in
        "-C incremental="*) unset 'first_build[-1]' ;;
        *) first_build+=("$argument") ;;
    esac
    previous=$argument
done
[ -e "$directory/$name$suffix.d" ] && exec "$@"
exec "${first_build[@]}"
