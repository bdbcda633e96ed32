package harness

import (
	"bytes"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/tests/must"
	"github.com/millrace/millrace/internal/tests/testenv"
)

// Folders are the private folders of a test's processes. They keep a test from seeing the runs, logins and settings
// of other tests or of the developer.
type Folders struct {
	Temp   string // for temporary files
	State  string // for the journals of runs, bookmarks and logins
	Config string // for the config file
}

// NewFolders creates empty folders, which are removed when the test ends.
func NewFolders(t testing.TB) Folders {
	return Folders{Temp: t.TempDir(), State: t.TempDir(), Config: t.TempDir()}
}

// EnvOverrides returns the environment variables that make a process use the folders. They also select a time zone
// other than UTC, make the test binary act as Millrace, and keep it from contacting EC2's metadata service.
func (f Folders) EnvOverrides() []string {
	return []string{
		RunAsMillraceEnvVar + "=1", "TZ=" + testenv.TimeZone, "AWS_EC2_METADATA_DISABLED=true",
		"TMPDIR=" + f.Temp, "XDG_STATE_HOME=" + f.State, "XDG_CONFIG_HOME=" + f.Config,
	}
}

// Env returns a process's whole environment: that of the test, overridden by EnvOverrides and then by more.
func (f Folders) Env(more ...string) []string {
	return append(append(os.Environ(), f.EnvOverrides()...), more...)
}

// CheckNoTempFiles fails the test if a process has left a temporary file.
func (f Folders) CheckNoTempFiles(t testing.TB) {
	t.Helper()
	if left, err := os.ReadDir(f.Temp); err != nil || len(left) > 0 {
		t.Errorf("leftover temporary files: %v %v", left, err)
	}
}

// RunningCommandLines returns the command lines of the processes that use these folders, including their children. It
// recognizes them by their environment, and finds none on a system without /proc.
func (f Folders) RunningCommandLines() (commands []string) {
	processes, _ := filepath.Glob("/proc/[0-9]*/environ")
	for _, path := range processes {
		if env, err := os.ReadFile(path); err == nil && bytes.Contains(env, []byte("TMPDIR="+f.Temp+"\x00")) {
			line, _ := os.ReadFile(filepath.Join(filepath.Dir(path), "cmdline"))
			commands = append(commands, strings.ReplaceAll(string(line), "\x00", " "))
		}
	}
	return commands
}

// WriteFile writes a file, and creates the folders above it if they are missing.
func WriteFile(t must.T, path, text string) {
	t.Helper()
	must.OK(t, os.MkdirAll(filepath.Dir(path), 0o755), os.WriteFile(path, []byte(text), 0o644))
}
