//go:build unix

package cli

import (
	"path/filepath"
	"syscall"
	"testing"

	"github.com/millrace/millrace/internal/contract/note"
)

func TestAKeyAppendsEachRecordOnce(t *testing.T) {
	w := newWorld(t, texts{"list": "a\nb\n", "a": "a\n", "sub/x": ""})
	const job = "run --key k --append --each-line --shell --command 'echo {} >>ran; cat {}' "
	w.want(w.run("", w.words(job+"list -o out/ -j 1")...), 1, "")
	w.want(w.run("", w.words(job+"a -o other/")...), 2, "", "sink.files.folder, source.files")
	w.write("b", "b\n")
	elsewhere := w.command(w.words(job + "../list -o ../out --timeout 1m --retries 5")...)
	elsewhere.Dir, elsewhere.Env = filepath.Join(w.dir, "sub"), append(elsewhere.Env, "TZ=Asia/Tokyo")
	w.want(w.finish(elsewhere), 0, "", "1 failed invocation is tried again")
	again := w.words(job + "./list -o out/")
	w.output(w.run("", "rm", w.provoke(again, note.AlreadyComplete).GetValues()["job"]))
	w.want(w.run("", again...), 0, "", "nothing runs")
	w.wantText("ran", "a\nb\nb\n")
	w.want(w.run("", w.words("run --command cat out")...), 0, "a\nb\n")
}

func TestAKeyPrintsItsResultAgain(t *testing.T) {
	w := newWorld(t, fourFiles)
	args := append(runArgs("--key", "k"), logging(w.dir)...)
	w.run("", args...)
	w.write("fixed", "")
	w.want(w.run("", append(args, "--retries=1")...), 0, "a\nb\nc d\ne\n", "after 2 of 4 files")
	w.write("5.txt", "f\n")
	w.want(w.run("", args...), 0, "a\nb\nc d\ne\n", "nothing runs, although the input has changed")
	w.output(w.run("", "rm", w.provoke(args, note.AlreadyComplete).GetValues()["job"]))
	w.want(w.run("", args...), 1, "", "was not kept")
	wantInvocations(t, w.dir)
}

func TestAKeyIsLockedUntilItsRunDies(t *testing.T) {
	w := newWorld(t, twoFiles)
	args := hangsOnB("--key", "k", "--retries", "0", "-o", "o.log")
	first, _, _ := w.started(args...)
	w.want(w.run("", args...), 1, "", "another run is using it")
	w.stop(first, syscall.SIGKILL)
	w.want(w.run("", args...), 1, "", "--retries 0 forbids")
	w.want(w.run("", w.continuing(w.run("", args...))...), 0, "")
	w.want(w.run("", args...), 0, "", "nothing runs")
	w.wantText("o.log", "a\nb\n")
	w.wantText("ran", "a\nb\nb\n")
}

func TestAKeyRestartsUnlessThatDoublesRecords(t *testing.T) {
	w := newWorld(t, texts{"1.txt": "a\n", "2.txt": "b\n", "s.sh": "grep a || kill -KILL $PPID"})
	args := w.words("run --key k -j 1 --max-bad 1 --retries 0 --command 'sh s.sh' '?.txt' -o out/ --append --if-changed restart")
	w.run("", args...)
	w.write("s.sh", "grep -q a && echo new")
	w.want(w.run("", args...), 0, "", "starting over: s.sh has changed")
	w.wantNoStaging()
	w.write("s.sh", "cat")
	w.want(w.run("", args...), 1, "", "leave out --if-changed restart")
	w.want(w.run("", args[:len(args)-2]...), 0, "")
	w.want(w.run("", w.words("run --command cat out")...), 0, "new\nb\n")
}
