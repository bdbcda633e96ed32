package e2e

import (
	"os/exec"
	"testing"

	"github.com/millrace/millrace/internal/tests/storetest"
)

// loggingFFmpeg is a wrapper for ffmpeg that logs each invocation. The first invocation for c.avi leaves a truncated output
// file, and then hangs.
const loggingFFmpeg = `#!/bin/sh
echo "$2" >>"$HOSTS/runs"
"$FFMPEG" "$@" || exit
if [ "$2" = videos/sub/c.avi ] && mkdir "$HOSTS/once"; then
	truncate -s 100 "$3"
	echo ready >"$HOSTS/ready"
	exec cat "$HOSTS/never"
fi
`

func TestSink_SkipExistingResumesKilledFFmpegJob(t *testing.T) {
	t.Parallel()
	needTool(t, "ffmpeg", "ffmpeg")
	for _, place := range []string{"local", "ssh", "bucket"} {
		t.Run(place, func(t *testing.T) {
			var bucket *storetest.Bucket
			if place == "bucket" {
				bucket = storetest.NewBucket(t, "s3")
			}
			w := newFakeSSHEnv(t, map[string]string{"small/a.mp4": "adopted"})
			w.wantSuccess(w.runScript("", `mkdir -p videos/sub; ffmpeg -v error -f lavfi -i testsrc=d=0.2:s=32x32 videos/a.avi
				for v in b sub/c sub/d; do cp videos/a.avi videos/$v.avi; done`), "")
			ffmpeg, _ := exec.LookPath("ffmpeg")
			w.extraEnv = append(w.extraEnv, "FFMPEG="+ffmpeg)
			w.writeScript("../hosts/ffmpeg", loggingFFmpeg)
			w.makeFIFO("../hosts/ready")
			w.makeFIFO("../hosts/never")
			args := []string{"run", "-j1", "--command", "ffmpeg -i {} {out}", "videos/**/*.avi", "--output-name", "{dir}/{stem}.mp4", "--skip-existing", "-o", "small"}
			switch place {
			case "ssh":
				args = append(args, "--ssh", "a")
			case "bucket":
				bucket.PutAll(map[string]string{"small/a.mp4": "adopted"})
				args[len(args)-1], w.extraEnv = bucket.URL("small"), append(w.extraEnv, bucket.Env()...)
			}
			wantVideos := func(want string) {
				t.Helper()
				if bucket != nil {
					for _, key := range bucket.Keys("small/") {
						w.write(key, bucket.Get(key))
					}
				}
				w.wantSuccess(w.runScript("", `cat small/a.mp4; for v in $(find small -name '[b-z].mp4' | sort); do
					printf ' %s' $v $(ffprobe -v error -count_frames -show_entries stream=nb_read_frames -of csv=p=0 $v); done`), want)
			}

			killed := w.command(args...)
			if err := killed.Start(); err != nil {
				t.Fatal(err)
			}
			w.waitForReady("../hosts/ready")
			_, _ = killed.Process.Kill(), killed.Wait()
			wantVideos("adopted small/b.mp4 5")
			w.wantSuccess(w.run(args...), "", "2 of 4")
			wantVideos("adopted small/b.mp4 5 small/sub/c.mp4 5 small/sub/d.mp4 5")
			if got := w.read("../hosts/runs"); got != "videos/b.avi\nvideos/sub/c.avi\nvideos/sub/c.avi\nvideos/sub/d.avi\n" {
				t.Errorf("the invocations are:\n%s", got)
			}
			if left := w.listFolder("small"); bucket == nil && len(left) != 3 {
				t.Errorf("the folder holds %q", left)
			}
		})
	}
}
