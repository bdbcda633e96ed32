//go:build unix

package cli

import (
	"path/filepath"
	"syscall"
	"testing"

	"github.com/millrace/millrace/internal/contract/note"
)

func TestKey_AppendsEachRecordOnce(t *testing.T) {
	w := newWorkspace(t, fileContents{"list": "a\nb\n", "a": "a\n", "sub/x": ""})
	const job = "run --key k --append --each-line --shell --command 'echo {} >>ran; cat {}' "
	w.want(w.run("", w.splitArgs(job+"list -o out/ -j 1")...), 1, "")
	w.want(w.run("", w.splitArgs(job+"a -o other/")...), 2, "", "sink.files.folder, source.files")
	w.writeFile("b", "b\n")
	elsewhere := w.newCommand(w.splitArgs(job + "../list -o ../out --timeout 1m --retries 5")...)
	elsewhere.Dir, elsewhere.Env = filepath.Join(w.dir, "sub"), append(elsewhere.Env, "TZ=Asia/Tokyo")
	w.want(w.runToExit(elsewhere), 0, "", "1 failed invocation is tried again")
	again := w.splitArgs(job + "./list -o out/")
	w.mustStdout(w.run("", "rm", w.runAndWantNotes(again, note.AlreadyComplete).GetValues()["job"]))
	w.want(w.run("", again...), 0, "", "nothing runs")
	w.wantFileContentOrAbsent("ran", "a\nb\nb\n")
	w.want(w.run("", w.splitArgs("run --command cat out")...), 0, "a\nb\n")
}

func TestKey_PrintsCompletedResultAgain(t *testing.T) {
	w := newWorkspace(t, fourTextFiles)
	args := append(runArgs("--key", "k"), invocationLoggingArgs(w.dir)...)
	w.run("", args...)
	w.writeFile("fixed", "")
	w.want(w.run("", append(args, "--retries=1")...), 0, "a\nb\nc d\ne\n", "after 2 of 4 files")
	w.writeFile("5.txt", "f\n")
	w.want(w.run("", args...), 0, "a\nb\nc d\ne\n", "nothing runs, although the input has changed")
	w.mustStdout(w.run("", "rm", w.runAndWantNotes(args, note.AlreadyComplete).GetValues()["job"]))
	w.want(w.run("", args...), 1, "", "was not kept")
	wantOnlyFailedFileRerun(t, w.dir)
}

func TestKey_IsLockedUntilItsRunDies(t *testing.T) {
	w := newWorkspace(t, twoTextFiles)
	args := hangsOnBArgs("--key", "k", "--retries", "0", "-o", "o.log")
	first, _, _ := w.startAndAwaitProgram(args...)
	w.want(w.run("", args...), 1, "", "another run is using it")
	w.signalRunAndWait(first, syscall.SIGKILL)
	w.want(w.run("", args...), 1, "", "--retries 0 forbids")
	w.want(w.run("", w.suggestedRetryArgs(w.run("", args...))...), 0, "")
	w.want(w.run("", args...), 0, "", "nothing runs")
	w.wantFileContentOrAbsent("o.log", "a\nb\n")
	w.wantFileContentOrAbsent("ran", "a\nb\nb\n")
}

func TestKey_RestartsUnlessRecordsWouldBeDuplicated(t *testing.T) {
	w := newWorkspace(t, fileContents{"1.txt": "a\n", "2.txt": "b\n", "s.sh": "grep a || kill -KILL $PPID"})
	args := w.splitArgs("run --key k -j 1 --max-bad 1 --retries 0 --command 'sh s.sh' '?.txt' -o out/ --append --if-changed restart")
	w.run("", args...)
	w.writeFile("s.sh", "grep -q a && echo new")
	w.want(w.run("", args...), 0, "", "starting over: s.sh has changed")
	w.wantNoStagingFolders()
	w.writeFile("s.sh", "cat")
	w.want(w.run("", args...), 1, "", "leave out --if-changed restart")
	w.want(w.run("", args[:len(args)-2]...), 0, "")
	w.want(w.run("", w.splitArgs("run --command cat out")...), 0, "new\nb\n")
}
