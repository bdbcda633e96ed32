package ssh

import (
	"bufio"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"os"
	"os/exec"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/hashicorp/yamux"
	"golang.org/x/sync/semaphore"
	"golang.org/x/time/rate"

	"github.com/millrace/millrace/internal/base/shellword"
)

// This file runs one worker on one host, in three steps:
//
//  1. startProcess (process.go) runs ssh, with /bin/sh as the remote command.
//  2. startWorker checks the host's data roots, copies the binary if the host lacks it, and sends the token.
//  3. serveSession accepts the worker's connections, which are multiplexed over ssh's standard streams.
//
// Every step has a timeout or a size limit, so that a faulty host can't block or exhaust this process.

const (
	// The first loginBurst logins start at once, and later logins start loginInterval apart. The limit is needed
	// because by default, the sshd of a jump host drops connections when 10 logins are under way.
	loginBurst, loginInterval = 8, 50 * time.Millisecond
	// maxConcurrentCopies is how many hosts receive the binary at once. If the hosts share a home folder, the remaining
	// hosts then find the binary already there.
	maxConcurrentCopies = 4
	// startupStepTimeout is the timeout for each step of starting a worker on a host.
	startupStepTimeout = time.Minute
	// maxLoginOutputBytes is how many bytes a host's login shell may print before the host is given up.
	maxLoginOutputBytes = 1 << 20
	// maxWorkerConns limits the open connections of one worker. A healthy worker needs only a few.
	maxWorkerConns = 256
)

// client runs workers through ssh.
type client struct {
	Config
	sshPath      string // the command's path
	binary       *workerBinary
	loginLimiter *rate.Limiter
	copyLimiter  *semaphore.Weighted
	rootChecker  *dataRootChecker

	mu               sync.Mutex
	lastStatusByHost map[Host]string // the last status that was reported for each host
}

// workerSpec is a worker to run.
type workerSpec struct {
	extraArgs []string // arguments to add after Config.WorkerArgs
	token     string
	// onReady is called before the first connection is served.
	onReady func()
	// serveConn handles one of the worker's connections. Its context is cancelled when the worker ends.
	serveConn func(context.Context, net.Conn)
}

func newClient(config Config) (*client, error) {
	c := &client{
		Config: config, lastStatusByHost: map[Host]string{}, rootChecker: newDataRootChecker(config),
		loginLimiter: rate.NewLimiter(rate.Every(loginInterval), loginBurst), copyLimiter: semaphore.NewWeighted(maxConcurrentCopies),
	}
	var err error
	c.sshPath, err = exec.LookPath("ssh")
	if err != nil {
		return nil, fmt.Errorf("%w: install OpenSSH's client", err)
	}
	c.binary, err = runningBinary()
	if err != nil {
		return nil, fmt.Errorf("read this binary, to copy it to the hosts: %w", err)
	}
	return c, nil
}

// reportStatus calls OnStatusChange, unless the host's status is the same as the last time.
func (c *client) reportStatus(s HostStatus) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.OnStatusChange != nil && c.lastStatusByHost[s.Host] != s.String() {
		c.lastStatusByHost[s.Host] = s.String()
		c.OnStatusChange(s)
	}
}

// runWorker runs a worker on a host until the worker or ctx ends, and reports the host's states. It returns how long
// the worker was ready. The error is nil if the worker has left by itself.
func (c *client) runWorker(ctx context.Context, host Host, w workerSpec) (uptime time.Duration, err error) {
	if err := c.loginLimiter.Wait(ctx); err != nil {
		return 0, err
	}
	p, err := startProcess(c.sshPath, host, c.Logger)
	if err != nil {
		c.reportStatus(HostStatus{host, Failed, err})
		return 0, err
	}
	defer context.AfterFunc(ctx, func() { p.Close() })()

	var readyAt time.Time
	if err = c.startWorker(ctx, p, w); err == nil {
		readyAt, err = c.serveSession(ctx, p, w)
	}

	state := Failed
	if !readyAt.IsZero() {
		state = Lost
		uptime = time.Since(readyAt)
	}

	// Stop ssh, and choose the error that best explains the end.
	switch exit := p.stop(ctx.Err() != nil); {
	case ctx.Err() != nil:
		return uptime, ctx.Err()
	case errors.Is(err, os.ErrDeadlineExceeded), errors.Is(err, yamux.ErrKeepAliveTimeout):
		err = errors.New("it doesn't answer")
	case errors.Is(err, errLoginOutputTooLong), errors.Is(err, errTooManyConns), errors.Is(err, errDataRootMismatch):
		// These errors already explain the cause.
	case exit == nil && state == Lost:
		return uptime, nil
	default:
		err = p.explainExit(exit)
	}
	c.reportStatus(HostStatus{host, state, err})
	return uptime, err
}

// workerArgs returns the binary's arguments on a host.
func (c *client) workerArgs(ctx context.Context, host Host, w workerSpec) []string {
	level := "warn"
	if c.Logger.Enabled(ctx, slog.LevelInfo) {
		level = "info"
	}
	args := slices.Concat([]string{"worker", "--log=" + level}, c.WorkerArgs, w.extraArgs, []string{"--log-format=json"})
	if host.Slots > 0 {
		args = append(slices.DeleteFunc(args, matchFlag("slots")), fmt.Sprint("--slots=", host.Slots))
	}
	return args
}

// matchFlag returns a function that reports whether an argument has the form --name=VALUE.
func matchFlag(name string) func(string) bool {
	return func(arg string) bool { return strings.HasPrefix(arg, "--"+name+"=") }
}

var (
	errLoginOutputTooLong = errors.New("its login shell prints too much: check the shell's startup files")
	errTooManyConns       = errors.New("its worker opens too many connections")
)

// startWorker exchanges the startup messages with the host until the worker runs. The comment on handshakePrefix
// describes these messages.
func (c *client) startWorker(ctx context.Context, p *sshProcess, w workerSpec) error {
	lines := bufio.NewScanner(io.LimitReader(p, maxLoginOutputBytes+1))
	lines.Buffer(nil, 2*maxLoginOutputBytes)
	loginOutputBytes := 0
	// roundTrip sends a message, and returns the host's next line that begins with handshakePrefix, without that
	// prefix.
	roundTrip := func(message io.Reader) (string, error) {
		if _, err := io.Copy(deadlineWriter{p.writer}, message); err != nil {
			return "", err
		}
		// Ignore the error: if the pipe is closed, Scan fails too.
		_ = p.reader.SetDeadline(time.Now().Add(startupStepTimeout))
		for lines.Scan() {
			if word, ok := strings.CutPrefix(lines.Text(), handshakePrefix); ok {
				p.loggedIn = true
				return word, nil
			}
			loginOutputBytes += len(lines.Bytes()) + 1
			if loginOutputBytes > maxLoginOutputBytes {
				return "", errLoginOutputTooLong
			}
		}
		return "", errors.Join(lines.Err(), io.EOF)
	}

	err := c.rootChecker.checkHost(ctx, p.host, func(setup, word string) (string, error) {
		return roundTrip(strings.NewReader(fmt.Sprintf("{\n%s\nprintf '\\n%%s%%s\\n' %s %s\n}\n", setup, shellword.Quote(handshakePrefix), word)))
	})
	if err != nil {
		return err
	}

	word, err := roundTrip(strings.NewReader(c.binary.startupScript(c.workerArgs(ctx, p.host, w))))
	if word == "missing" {
		if err := c.copyLimiter.Acquire(ctx, 1); err != nil {
			return err
		}
		defer c.copyLimiter.Release(1)
		word, err = roundTrip(strings.NewReader("\n"))
	}

	// The host may request the binary, or the rest of an interrupted copy.
	var encoding string
	var receivedBytes int64
	n, _ := fmt.Sscanf(word, "send %s %d", &encoding, &receivedBytes)
	if n == 2 && 0 <= receivedBytes && receivedBytes < c.binary.sizeBytes {
		c.reportStatus(HostStatus{Host: p.host, State: CopyingBinary})
		var content io.Reader
		if content, err = c.binary.uploadReader(receivedBytes, encoding == "gzip"); err == nil {
			word, err = roundTrip(content)
		}
	}

	if word != "worker" {
		return errors.Join(err, io.ErrUnexpectedEOF)
	}
	return writeToken(deadlineWriter{p.writer}, w.token)
}

// deadlineWriter gives each chunk of a write its own deadline, so that a stalled copy fails but a slow one does not.
type deadlineWriter struct{ pipe *os.File }

func (w deadlineWriter) Write(b []byte) (n int, _ error) {
	defer func() { _ = w.pipe.SetDeadline(time.Time{}) }()
	for chunk := range slices.Chunk(b, maxWriteBytes) {
		_ = w.pipe.SetDeadline(time.Now().Add(startupStepTimeout))
		written, err := w.pipe.Write(chunk)
		n += written
		if err != nil {
			return n, err
		}
	}
	return n, nil
}

// serveSession serves a worker's connections until its session ends. It waits up to startupStepTimeout for the first
// connection, and returns the time at which that connection arrived.
func (c *client) serveSession(ctx context.Context, p *sshProcess, w workerSpec) (readyAt time.Time, err error) {
	session, err := yamux.Server(idleTimeoutPipes{p.pipePair}, yamuxConfig())
	if err != nil {
		return readyAt, err
	}

	var served sync.WaitGroup
	defer served.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer session.Close()

	first, stop := context.WithTimeoutCause(ctx, startupStepTimeout, os.ErrDeadlineExceeded)
	defer stop()
	for acceptCtx := first; session.NumStreams() <= maxWorkerConns; acceptCtx = ctx {
		stream, err := session.AcceptStreamWithContext(acceptCtx)
		if err != nil {
			return readyAt, cmp.Or(context.Cause(acceptCtx), err)
		}

		if readyAt.IsZero() {
			readyAt = time.Now()
			p.stderr.clearErrorLine()
			c.reportStatus(HostStatus{Host: p.host, State: Ready})
			w.onReady()
		}
		served.Go(func() { w.serveConn(ctx, tunnelConn{newPacedConn(stream, session.Ping), tunnelAddr(p.host.Name)}) })
	}
	return readyAt, errTooManyConns
}
