#!/bin/sh
# Installs Millrace and its man page from the files of a release, without root:
#
#   sh install.sh [FROM]
#
# FROM is the folder or the https address that has SHA256SUMS and the archives. By default it is the
# folder of this script. PREFIX names the place to install into, by default ~/.local.
set -eu
umask 022 # with sudo and a shared PREFIX, every user may start the binary

fail() {
  echo "install.sh: $*" >&2
  exit 1
}

# fetch NAME copies a file of the release into the current folder.
fetch() {
  case $from in
  https://*) curl --proto =https --fail --silent --show-error --location --speed-time 60 --output "$1" "$from/$1" ;;
  *) cp "$from/$1" "$1" ;;
  esac || fail "can't get $1 from $from: name the folder or address of a release"
}

checksum() {
  if command -v sha256sum >/dev/null; then sha256sum "$1"; else shasum -a 256 "$1"; fi
}

# A piped script has no folder. The working directory may hold another user's files, so it is not a safe default.
case $0 in
*.sh) ;;
*) [ -n "${1:-}" ] || fail "name the folder or address of a release: sh -s FROM" ;;
esac
from=${1:-$(dirname "$0")}
case $from in
-*) fail "usage: [PREFIX=FOLDER] sh install.sh [FOLDER | https://ADDRESS]" ;;
https://*) from=${from%/} ;;
*://*) fail "$from is not an https address, so anybody on the way could change the binary" ;;
/*) ;;
*) from=$PWD/$from ;;
esac
[ -n "${PREFIX:-}${HOME:-}" ] || fail "HOME is not set: choose a folder with PREFIX=FOLDER"
prefix=${PREFIX:-$HOME/.local}
case $prefix in /*) ;; *) prefix=$PWD/$prefix ;; esac
prefix=${prefix%/}

case $(uname -sm) in
"Linux x86_64") platform=linux-amd64 ;;
"Linux aarch64") platform=linux-arm64 ;;
*) fail "a release has no binary for $(uname -sm): build it from a clone, with go install ./cmd/millrace" ;;
esac

# The binary is unpacked beside its destination, so a rename installs it, even while an older one is running.
mkdir -p "$prefix/bin" "$prefix/share/man/man1" && work=$(mktemp -d "$prefix/bin/.millrace.XXXXXX") ||
  fail "can't write to $prefix: choose another folder with PREFIX=FOLDER"
trap 'rm -rf "$work"' EXIT
trap 'exit 1' HUP INT TERM
cd "$work"

fetch SHA256SUMS
line=$(grep -E "^[0-9a-f]{64}  millrace-[0-9A-Za-z.+-]+-$platform\.tar\.gz\$" SHA256SUMS) ||
  fail "the release in $from has no archive for $platform"
archive=${line##* }
fetch "$archive"
[ "$(checksum "$archive")" = "$line" ] ||
  fail "$archive differs from its line in SHA256SUMS, so nothing is installed: get both files again"

name=${archive%.tar.gz}
tar -xzof "$archive" "$name/millrace" "$name/millrace.1"
"$name/millrace" version >/dev/null ||
  fail "the binary doesn't start here, so nothing is installed: it needs glibc 2.28 or later, and a PREFIX that is not mounted noexec"
mv -f "$name/millrace.1" "$prefix/share/man/man1/"
mv -f "$name/millrace" "$prefix/bin/"

echo "installed $name as $prefix/bin/millrace"
found=$(command -v millrace) || true
# shellcheck disable=SC3013 # dash, bash and BusyBox all have -ef
if [ ! "$found" -ef "$prefix/bin/millrace" ]; then
  [ -z "$found" ] || echo "but your shell starts $found"
  echo "add this line to your shell's profile: export PATH=\"$prefix/bin:\$PATH\""
fi
