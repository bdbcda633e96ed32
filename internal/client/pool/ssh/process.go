package ssh

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"os"
	"os/exec"
	"slices"
	"strings"
	"sync"
	"syscall"
	"time"
	"unicode"

	"github.com/millrace/millrace/internal/contract/protocol"
)

// options override the parts of the user's configuration that are meant for a person at a terminal. In batch
// mode, ssh refuses an unknown host key instead of asking.
var options = []string{
	"-T", "-x", "-oBatchMode=yes", "-oConnectTimeout=15", "-oServerAliveInterval=10",
	"-oClearAllForwardings=yes", "-oRemoteCommand=none",
	// Use an existing master connection, but never become the master, because the user's other logins would then
	// depend on this process.
	"-oControlMaster=no",
}

// remoteCommand is the command that ssh runs on the host. Every login shell interprets it the same way. The script
// follows on standard input.
const remoteCommand = "exec /bin/sh"

// process is a running ssh command.
type process struct {
	pipes    // its standard output and input
	host     Host
	cmd      *exec.Cmd
	stderr   *stderr
	loggedIn bool // the host has answered, so its script may need time to clean up
}

func startProcess(ssh string, host Host, logger *slog.Logger) (*process, error) {
	p := &process{host: host, stderr: &stderr{logger: logger.With("host", host.Name)}}
	var theirs pipes
	var errs [2]error
	theirs.from, p.to, errs[0] = os.Pipe()
	p.from, theirs.to, errs[1] = os.Pipe()
	defer theirs.Close()
	p.cmd = exec.Command(ssh, slices.Concat(options, host.destination(), []string{remoteCommand})...)
	p.cmd.Stdin = theirs.from
	p.cmd.Stdout = theirs.to
	p.cmd.Stderr = p.stderr
	// Run ssh in its own session, without a terminal. The ssh process for a jump host doesn't inherit batch mode,
	// so this, together with SSH_ASKPASS_REQUIRE, is what keeps it from prompting. It also keeps Ctrl-C from
	// reaching ssh, so the worker can be stopped cleanly.
	p.cmd.SysProcAttr = &syscall.SysProcAttr{Setsid: true}
	p.cmd.Env = append(os.Environ(), "SSH_ASKPASS_REQUIRE=never")
	// Don't wait long for standard error to close: with ControlPersist, another process may keep it open.
	p.cmd.WaitDelay = time.Second
	err := errors.Join(errs[:]...)
	if err == nil {
		err = p.cmd.Start()
	}
	if err != nil {
		p.Close()
		return nil, err
	}
	return p, nil
}

// stop closes ssh's input, waits until ssh exits, and returns ssh's error. It kills ssh if this takes longer than
// a worker needs to stop. If hurry is true and the host has never answered, it kills ssh at once.
func (p *process) stop(hurry bool) error {
	p.Close()
	patience := KillAfter + time.Second
	if hurry && !p.loggedIn {
		patience = 0
	}
	defer time.AfterFunc(patience, func() { _ = syscall.Kill(-p.cmd.Process.Pid, syscall.SIGKILL) }).Stop()
	if err := p.cmd.Wait(); !errors.Is(err, exec.ErrWaitDelay) {
		return err
	}
	return nil
}

// advice lists known symptoms in a host's last line of output, each with a suggestion for the user. HOST in a
// suggestion is replaced by the ssh arguments that name the host.
var advice = []struct{ symptom, text string }{
	{"Host key verification failed", "its key is unknown or has changed, so check it with: ssh HOST"},
	{"Permission denied (", "a login must work without a prompt, so use ssh-add, or: ssh-copy-id HOST"},
	{"version `GLIBC", oldLibraries},
	{"version `CXXABI", oldLibraries},
	{"error while loading shared libraries", oldLibraries},
	{"/millrace: not found", oldLibraries}, // the file is there, but glibc's loader is not
}

const oldLibraries = "its glibc or libstdc++ is missing or too old for this build, so use a release build (make release)"

// reason explains why ssh has exited.
func (p *process) reason(exit error) error {
	line := p.stderr.lastWords()
	for _, a := range advice {
		if strings.Contains(line, a.symptom) {
			// Shorten the dynamic loader's message, which contains the binary's long path twice.
			if _, library, ok := strings.Cut(line, "/millrace: "); ok {
				line, _, _ = strings.Cut(library, " (required by")
			}
			host := strings.Join(p.host.destination(), " ")
			return fmt.Errorf("%s; %s", strings.TrimSuffix(line, "."), strings.ReplaceAll(a.text, "HOST", host))
		}
	}
	switch {
	case line != "":
		return errors.New(line)
	case exit != nil:
		return fmt.Errorf("ssh has ended: %w", exit)
	}
	return errors.New("ssh has ended without starting a worker: check that the account may run commands")
}

// maxLine limits a line of standard error, and maxReason limits the part of it that a user sees. Both are in
// bytes.
const maxLine, maxReason = 16 << 10, 600

// stderr receives ssh's standard error. It forwards the worker's log, and remembers the line that best explains
// why ssh has exited.
type stderr struct {
	logger *slog.Logger

	mu      sync.Mutex
	partial []byte
	last    string
}

func (s *stderr) Write(b []byte) (int, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, c := range b {
		if c == '\n' {
			s.endLine()
		} else if len(s.partial) < maxLine {
			s.partial = append(s.partial, c)
		}
	}
	return len(b), nil
}

func (s *stderr) endLine() {
	raw := s.partial
	s.partial = s.partial[:0]
	if s.relog(raw) {
		return
	}
	line := printable(string(raw[:min(len(raw), maxReason)]))
	if line == "" {
		return
	}
	s.logger.Info("ssh says", "line", line)
	// After a jump host or a proxy has printed its error, ssh adds a less useful line about the closed connection.
	isSequel := strings.HasPrefix(line, "kex_exchange_identification:") || strings.Contains(line, "by UNKNOWN port") || line == "stdio forwarding failed"
	if s.last == "" || !isSequel && !strings.HasPrefix(s.last, protocol.ErrorLabel) {
		s.last = line
	}
}

// relog passes a line of the worker's log to this process's logger. It returns false for any other line.
func (s *stderr) relog(line []byte) bool {
	var fields map[string]any
	var level slog.Level
	if json.Unmarshal(line, &fields) != nil || level.UnmarshalText(fmt.Append(nil, fields[slog.LevelKey])) != nil {
		return false
	}
	var attrs []any
	for _, key := range slices.Sorted(maps.Keys(fields)) {
		if !slices.Contains([]string{slog.TimeKey, slog.LevelKey, slog.MessageKey}, key) {
			attrs = append(attrs, key, fields[key])
		}
	}
	s.logger.Log(context.Background(), level, printable(fmt.Sprint(fields[slog.MessageKey])), attrs...)
	return true
}

// printable sanitizes text from a host, so that the host can't control the user's terminal.
func printable(text string) string {
	return strings.Join(strings.FieldsFunc(strings.ToValidUTF8(text, ""), func(r rune) bool { return !unicode.IsPrint(r) }), " ")
}

// forget discards the lines that were printed during a successful login.
func (s *stderr) forget() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.last = ""
}

func (s *stderr) lastWords() string {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.endLine()
	return strings.TrimPrefix(s.last, protocol.ErrorLabel)
}
