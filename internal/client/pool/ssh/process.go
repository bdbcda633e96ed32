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

// sshOptions override the parts of the user's configuration that are meant for a person at a terminal. In batch
// mode, ssh refuses an unknown host key instead of asking.
var sshOptions = []string{
	"-T", "-x", "-oBatchMode=yes", "-oConnectTimeout=15", "-oServerAliveInterval=10",
	"-oClearAllForwardings=yes", "-oRemoteCommand=none",
	// Use an existing master connection, but never become the master, because the user's other logins would then
	// depend on this process.
	"-oControlMaster=no",
}

// remoteCommand is the command that ssh runs on the host. Every login shell interprets it the same way. The script
// follows on standard input.
const remoteCommand = "exec /bin/sh"

// sshProcess is a running ssh command.
type sshProcess struct {
	pipePair // its standard output and input
	host     Host
	cmd      *exec.Cmd
	stderr   *stderrLogger
	loggedIn bool // the host has answered, so its script may need time to clean up
}

func startProcess(ssh string, host Host, logger *slog.Logger) (*sshProcess, error) {
	p := &sshProcess{host: host, stderr: &stderrLogger{logger: logger.With("host", host.Name)}}
	var theirs pipePair // ssh's ends of the pipes
	var errs [2]error
	theirs.reader, p.writer, errs[0] = os.Pipe()
	p.reader, theirs.writer, errs[1] = os.Pipe()
	defer theirs.Close()

	p.cmd = exec.Command(ssh, slices.Concat(sshOptions, host.destinationArgs(), []string{remoteCommand})...)
	p.cmd.Stdin = theirs.reader
	p.cmd.Stdout = theirs.writer
	p.cmd.Stderr = p.stderr
	// Run ssh in its own session, without a terminal. The ssh process for a jump host doesn't inherit batch mode,
	// so this, together with SSH_ASKPASS_REQUIRE, is what keeps it from prompting. It also keeps Ctrl-C from
	// reaching ssh, so the worker can be stopped cleanly.
	p.cmd.SysProcAttr = &syscall.SysProcAttr{Setsid: true}
	p.cmd.Env = append(os.Environ(), "SSH_ASKPASS_REQUIRE=never")
	// Don't wait long for standard error to close: with ControlPersist, another process may keep it open.
	p.cmd.WaitDelay = time.Second

	if err := errors.Join(errs[:]...); err != nil {
		p.Close()
		return nil, err
	}
	if err := p.cmd.Start(); err != nil {
		p.Close()
		return nil, err
	}
	return p, nil
}

// stop closes ssh's input, waits until ssh exits, and returns ssh's error. It kills ssh if this takes longer than
// a worker needs to stop. If hurry is true and the host has never answered, it kills ssh at once.
func (p *sshProcess) stop(hurry bool) error {
	p.Close()
	timeout := KillTimeout + time.Second
	if hurry && !p.loggedIn {
		timeout = 0
	}
	defer time.AfterFunc(timeout, func() { _ = syscall.Kill(-p.cmd.Process.Pid, syscall.SIGKILL) }).Stop()
	if err := p.cmd.Wait(); !errors.Is(err, exec.ErrWaitDelay) {
		return err
	}
	return nil
}

// adviceBySymptom lists known symptoms in a host's last line of output, each with a suggestion for the user. HOST in a
// suggestion is replaced by the ssh arguments that name the host.
var adviceBySymptom = []struct{ symptom, text string }{
	{"Host key verification failed", "its key is unknown or has changed, so check it with: ssh HOST"},
	{"Permission denied (", "a login must work without a prompt, so use ssh-add, or: ssh-copy-id HOST"},
	{"version `GLIBC", oldLibrariesAdvice},
	{"version `CXXABI", oldLibrariesAdvice},
	{"error while loading shared libraries", oldLibrariesAdvice},
	{"/millrace: not found", oldLibrariesAdvice}, // the file is there, but glibc's loader is not
}

const oldLibrariesAdvice = "its glibc or libstdc++ is missing or too old for this build, so use a release build (make release)"

// explainExit explains why ssh has exited.
func (p *sshProcess) explainExit(exit error) error {
	line := p.stderr.flushAndGetErrorLine()
	for _, a := range adviceBySymptom {
		if strings.Contains(line, a.symptom) {
			// Shorten the dynamic loader's message, which contains the binary's long path twice.
			if _, library, ok := strings.Cut(line, "/millrace: "); ok {
				line, _, _ = strings.Cut(library, " (required by")
			}
			host := strings.Join(p.host.destinationArgs(), " ")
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

// maxStderrLineBytes limits a line of standard error, and maxReasonBytes limits the part of it that a user sees. Both
// are in bytes.
const maxStderrLineBytes, maxReasonBytes = 16 << 10, 600

// stderrLogger receives ssh's standard error. It forwards the worker's log, and remembers the line that best explains
// why ssh has exited.
type stderrLogger struct {
	logger *slog.Logger

	mu            sync.Mutex
	partialLine   []byte
	lastErrorLine string
}

func (s *stderrLogger) Write(b []byte) (int, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, c := range b {
		if c == '\n' {
			s.flushLine()
		} else if len(s.partialLine) < maxStderrLineBytes {
			s.partialLine = append(s.partialLine, c)
		}
	}
	return len(b), nil
}

// flushLine handles the buffered line. The caller must hold s.mu.
func (s *stderrLogger) flushLine() {
	raw := s.partialLine
	s.partialLine = s.partialLine[:0]
	if s.forwardWorkerLog(raw) {
		return
	}

	line := sanitizeText(string(raw[:min(len(raw), maxReasonBytes)]))
	if line == "" {
		return
	}
	s.logger.Info("ssh says", "line", line)

	// After a jump host or a proxy has printed its error, ssh adds a less useful line about the closed connection.
	isFollowUp := strings.HasPrefix(line, "kex_exchange_identification:") || strings.Contains(line, "by UNKNOWN port") ||
		line == "stdio forwarding failed"
	hasWorkerError := strings.HasPrefix(s.lastErrorLine, protocol.FatalErrorPrefix) // no later line explains more
	if s.lastErrorLine == "" || !isFollowUp && !hasWorkerError {
		s.lastErrorLine = line
	}
}

// forwardWorkerLog passes a line of the worker's log to this process's logger. It returns false for any other line.
func (s *stderrLogger) forwardWorkerLog(line []byte) bool {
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
	s.logger.Log(context.Background(), level, sanitizeText(fmt.Sprint(fields[slog.MessageKey])), attrs...)
	return true
}

// sanitizeText sanitizes text from a host, so that the host can't control the user's terminal.
func sanitizeText(text string) string {
	return strings.Join(strings.FieldsFunc(strings.ToValidUTF8(text, ""), func(r rune) bool { return !unicode.IsPrint(r) }), " ")
}

// clearErrorLine discards the lines that were printed during a successful login.
func (s *stderrLogger) clearErrorLine() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.lastErrorLine = ""
}

func (s *stderrLogger) flushAndGetErrorLine() string {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.flushLine()
	return strings.TrimPrefix(s.lastErrorLine, protocol.FatalErrorPrefix)
}
