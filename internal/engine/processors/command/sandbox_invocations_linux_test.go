package command

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/must"
)

// inspectThenLitterScript prints what an earlier invocation has left, and then leaves the same things. Its argument is
// a data root. The Landlock level has neither shared memory nor System V IPC, so those attempts may fail.
const inspectThenLitterScript = `exec 2>/dev/null
	for file in "$TMPDIR/left" "$HOME/.left" /dev/shm/millrace-left /dev/millrace-left; do
		[ -e "$file" ] && echo "$file"
		touch "$file"
	done
	[ -k "$TMPDIR" ] && echo "the mode of its folder"
	chmod +t "$TMPDIR" || exit
	if [ "$TMPDIR" = /tmp ]; then
		tail -n +2 /proc/sysvipc/shm
		ipcmk -M 1 >/dev/null
	fi
	exec 7>"$1/lock"
	flock -w 20 7 || echo "a process"
	env -i setsid sleep 1000 >/dev/null &
	echo "$2"`

func TestSandbox_PassesNothingToNextInvocation(t *testing.T) {
	shortenChildWaits(t)
	f := newSandboxedWorker(t)
	must.OK(t, os.WriteFile(f.dir+"/data/litter.sh", []byte(inspectThenLitterScript), 0o600))
	s := New(&workpb.CommandStep{Argv: []string{"sh", f.dir + "/data/litter.sh", f.dir + "/data", "{}"}, Each: true}, f.Isolator)
	defer s.Close()
	if out, err := runStep(t, s, linesInput("first\nsecond\n")); err != nil || out != "first\nsecond\n" {
		t.Errorf("got %q, %v", out, err)
	}
}

// An invocation can pass a descriptor of its folders to another job, which must not see the files of later invocations
// through it. Here the test takes the descriptor itself.
func TestSandbox_HidesNextInvocationFromPassedDescriptor(t *testing.T) {
	f := newSandboxedWorker(t)
	script := `echo {} >"$TMPDIR/private"; echo written >&2; until rm '` + f.dir + `/data/seen' 2>/dev/null; do sleep 0.01; done`
	s := New(&workpb.CommandStep{Argv: []string{script}, Each: true, Options: &pb.CommandOptions{Shell: pb.Shell_SHELL_SH}}, f.Isolator)
	defer s.Close()

	var passed *os.Root
	var seen []string
	a := newAttempt(t)
	a.Log = func([]byte) {
		if passed == nil {
			folder := must.Get(filepath.Glob(f.dir + "/temp/program-*"))[0]
			passed = must.Get(os.OpenRoot(folder))
		}
		text, _ := passed.ReadFile("private")
		seen = append(seen, strings.TrimSpace(string(text)))
		must.Do(os.WriteFile(f.dir+"/data/seen", nil, 0o600))
	}
	must.OK(t, s.Run(t.Context(), &a.Attempt, linesInput("first\nsecond\n"), &recordingOutput{}))
	defer passed.Close()

	if got := strings.Join(seen, ","); got != "first," {
		t.Errorf("the descriptor showed %q", got)
	}
}
