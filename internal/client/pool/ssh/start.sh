# This script starts the worker on a host, after receiving the binary if that is missing. The lines before it
# set "$@", $system, $sum, $size, $marker and $error_label. It never gets input before it asks for it, so a
# command that reads ahead takes nothing from the next one.
say() { printf '\n%s%s\n' "$marker" "$1"; }
fail() { printf '\n%s%s\n' "$error_label" "$1" >&2; exit 1; }
installed() { [ -f "$program" ] && [ $(wc -c <"$program") = "$size" ]; }
checksum() { if command -v sha256sum >/dev/null; then sha256sum; else shasum -a 256; fi; }
foreign_link() { [ -L "$1" ] && [ -z "$(find "$1" -prune -user "$(id -u)")" ]; }

make_private() {
	(umask 077 && mkdir -p "$1") && ! foreign_link "$1" && [ -O "$1" ] && chmod 700 "$1" ||
		fail "can't make $1 a private folder; $elsewhere"
}

# A short job may end before a slow copy does. The next run continues that copy, unless it has filled the disk.
put_aside() {
	[ -s "$part" ] && [ $(wc -c <"$part") -lt "$size" ] && head -c 1048576 /dev/zero >"$part.room" && mv -f "$part" "part.$sum"
} 2>/dev/null

install() (
	umask 077
	cd "$folder" && part=$(mktemp part.XXXXXXXX) || fail "can't write to $folder; $elsewhere"
	trap 'put_aside; rm -f "$part" "$part.room"' EXIT
	trap 'exit 1' HUP INT PIPE TERM
	# The three versions that were started last stay, and so does all that was used in the last day.
	for old in $(ls -t | grep '^[0-9a-f]\{64\}$' | tail -n +4) part.*; do
		find "$old" -prune -mtime +0 -exec rm -rf {} +
	done 2>/dev/null
	if command -v gzip >/dev/null; then encoding=gzip unpack='gzip -d'; else encoding=plain unpack=cat; fi
	mv -f "part.$sum" "$part" 2>/dev/null
	say "send $encoding $(($(wc -c <"$part")))"
	read -r bytes || exit
	head -c "$bytes" | $unpack >>"$part" || fail "no room for the binary in $folder; $elsewhere"
	found=$(checksum <"$part") || fail "it needs sha256sum or shasum to check the binary"
	[ "${found%% *}" = "$sum" ] || fail "the copy of the binary has the wrong checksum"
	# A host that shares this folder may have been faster. Its worker would crash if its file were replaced.
	chmod 700 "$part" && mkdir -p "$sum" && { installed || mv -f "$part" "$program"; }
)

found=$(uname -sm)
[ "$found" = "$system" ] || fail "it has another processor or system: $found, and this binary is for $system"
case ${XDG_CACHE_HOME:-} in
/*) folder=$XDG_CACHE_HOME/millrace/bin ;;
*) folder=$HOME/.cache/millrace/bin ;;
esac
program=$folder/$sum/millrace
elsewhere='set XDG_CACHE_HOME there to use another folder'
make_private "${folder%/bin}" # its owner could replace bin
make_private "$folder"
if ! installed; then
	say missing
	read -r turn || exit
	installed || install || exit
fi
[ -x "$program" ] || fail "programs can't run in $folder; $elsewhere"
touch "$folder/$sum"
export MILLRACE_OVER_SSH=1
exec "$program" "$@"
