# Compresses each file of a folder tree into BACKUP_FOLDER, and verifies the copy. Prints
# checksums for `sha256sum --check`. Retries are safe, because each attempt writes a
# temporary file and renames it.
name: backup
source:
  files: [examples]
  format: lines
  compression: none
stages:
  - name: copy
    command: |
      set -eu
      target="$BACKUP_FOLDER$MILLRACE_FILE.gz"
      aside="$target.$MILLRACE_ATTEMPT"
      mkdir -p "$(dirname "$target")"
      gzip -c "$MILLRACE_FILE" >"$aside"
      want=$(sha256sum <"$MILLRACE_FILE")
      got=$(gzip -dc "$aside" | sha256sum)
      if [ "$want" != "$got" ]; then
        echo "the copy of $MILLRACE_FILE differs" >&2
        exit 1
      fi
      mv "$aside" "$target"
      echo "reporter:counter:files,1" >&2
      echo "${want%% *}  $MILLRACE_FILE"
    command_options:
      shell: true
