package command

import (
	"os"
	"path/filepath"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/must"
)

func TestSandbox_ShowsTimeZoneFileReadOnly(t *testing.T) {
	f := newSandboxedWorker(t)
	a := newAttempt(t)
	a.TimeZoneFile = filepath.Join(f.TempDir, "zone")
	a.DefaultEnv = map[string]string{"TZ": ":" + a.TimeZoneFile}
	must.OK(t, os.WriteFile(a.TimeZoneFile, []byte("zone"), 0o600))

	const script = `echo changed >>"${TZ#:}"; cat "${TZ#:}"`
	s := New(&workpb.CommandStep{Argv: []string{script}, Options: &pb.CommandOptions{Shell: pb.Shell_SHELL_SH}}, f.Isolator)
	defer s.Close()
	var out recordingOutput
	if err := s.Run(t.Context(), &a.Attempt, linesInput(""), &out); err != nil || out.String() != "zone" {
		t.Errorf("got %q and %v", out.String(), err)
	}
}
