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
)

const (
	// The first loginBurst logins start at once, and later logins start loginEvery apart. The limit is needed
	// because by default, the sshd of a jump host drops connections when 10 logins are under way.
	loginBurst, loginEvery = 8, 50 * time.Millisecond
	// maxCopies is how many hosts receive the binary at once. If the hosts share a home folder, the remaining
	// hosts then find the binary already there.
	maxCopies = 4
	// stepWithin is the timeout for each step of starting a worker on a host.
	stepWithin = time.Minute
	// maxNoise is how many bytes a host's login shell may print before the host is given up.
	maxNoise = 1 << 20
	// maxConns limits the open connections of one worker. A healthy worker needs only a few.
	maxConns = 256
)

// client runs workers through ssh.
type client struct {
	Config
	ssh     string // the command's path
	program *program
	logins  *rate.Limiter
	copies  *semaphore.Weighted
	roots   *roots

	mu       sync.Mutex
	reported map[Host]string // the last status that was reported for each host
}

// worker is a worker to run.
type worker struct {
	args  []string // arguments to add after Config.Args
	token string
	// ready is called before the first connection is served.
	ready func()
	// serve handles one of the worker's connections. Its context is cancelled when the worker ends.
	serve func(context.Context, net.Conn)
}

func newClient(config Config) (*client, error) {
	c := &client{
		Config: config, reported: map[Host]string{}, roots: newRoots(config),
		logins: rate.NewLimiter(rate.Every(loginEvery), loginBurst), copies: semaphore.NewWeighted(maxCopies),
	}
	var err error
	c.ssh, err = exec.LookPath("ssh")
	if err != nil {
		return nil, fmt.Errorf("%w: install OpenSSH's client", err)
	}
	c.program, err = thisProgram()
	if err != nil {
		return nil, fmt.Errorf("read this binary, to copy it to the hosts: %w", err)
	}
	return c, nil
}

func (c *client) report(s Status) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.Report != nil && c.reported[s.Host] != s.String() {
		c.reported[s.Host] = s.String()
		c.Report(s)
	}
}

// run runs a worker on a host until the worker or ctx ends, and reports the host's states. It returns how long
// the worker was ready. The error is nil if the worker has left by itself.
func (c *client) run(ctx context.Context, host Host, w worker) (lived time.Duration, err error) {
	if err := c.logins.Wait(ctx); err != nil {
		return 0, err
	}
	p, err := startProcess(c.ssh, host, c.Logger)
	if err != nil {
		c.report(Status{host, Failed, err})
		return 0, err
	}
	defer context.AfterFunc(ctx, func() { p.Close() })()
	var readyAt time.Time
	if err = c.start(ctx, p, w); err == nil {
		readyAt, err = c.serve(ctx, p, w)
	}
	state := Failed
	if !readyAt.IsZero() {
		state = Lost
		lived = time.Since(readyAt)
	}
	switch exit := p.stop(ctx.Err() != nil); {
	case ctx.Err() != nil:
		return lived, ctx.Err()
	case errors.Is(err, os.ErrDeadlineExceeded), errors.Is(err, yamux.ErrKeepAliveTimeout):
		err = errors.New("it doesn't answer")
	case errors.Is(err, errNoise), errors.Is(err, errFlood), errors.Is(err, errOtherFolder):
	case exit == nil && state == Lost:
		return lived, nil
	default:
		err = p.reason(exit)
	}
	c.report(Status{host, state, err})
	return lived, err
}

// commandLine returns the binary's arguments on a host.
func (c *client) commandLine(ctx context.Context, host Host, w worker) []string {
	level := "warn"
	if c.Logger.Enabled(ctx, slog.LevelInfo) {
		level = "info"
	}
	args := slices.Concat([]string{"worker", "--log=" + level}, c.Args, w.args, []string{"--log-format=json"})
	if host.Slots > 0 {
		args = append(slices.DeleteFunc(args, isFlag("slots")), fmt.Sprint("--slots=", host.Slots))
	}
	return args
}

// isFlag returns a function that reports whether an argument has the form --name=VALUE.
func isFlag(name string) func(string) bool {
	return func(arg string) bool { return strings.HasPrefix(arg, "--"+name+"=") }
}

var (
	errNoise = errors.New("its login shell prints too much: check the shell's startup files")
	errFlood = errors.New("its worker opens too many connections")
)

// start exchanges the startup messages with the host until the worker runs. The comment on the constant marker
// describes these messages.
func (c *client) start(ctx context.Context, p *process, w worker) error {
	lines := bufio.NewScanner(io.LimitReader(p, maxNoise+1))
	lines.Buffer(nil, 2*maxNoise)
	read := 0
	// ask sends a message, and returns the host's next line that begins with marker, without that prefix.
	ask := func(message io.Reader) (string, error) {
		if _, err := io.Copy(timedWriter{p.to}, message); err != nil {
			return "", err
		}
		// Ignore the error: if the pipe is closed, Scan fails too.
		_ = p.from.SetDeadline(time.Now().Add(stepWithin))
		for lines.Scan() {
			if word, ok := strings.CutPrefix(lines.Text(), marker); ok {
				p.loggedIn = true
				return word, nil
			}
			read += len(lines.Bytes()) + 1
			if read > maxNoise {
				return "", errNoise
			}
		}
		return "", errors.Join(lines.Err(), io.EOF)
	}
	err := c.roots.check(ctx, p.host, func(setup, word string) (string, error) {
		return ask(strings.NewReader(fmt.Sprintf("{\n%s\nprintf '\\n%%s%%s\\n' %s %s\n}\n", setup, quote(marker), word)))
	})
	if err != nil {
		return err
	}
	word, err := ask(strings.NewReader(c.program.script(c.commandLine(ctx, p.host, w))))
	if word == "missing" {
		if err := c.copies.Acquire(ctx, 1); err != nil {
			return err
		}
		defer c.copies.Release(1)
		word, err = ask(strings.NewReader("\n"))
	}
	var encoding string
	var has int64
	if n, _ := fmt.Sscanf(word, "send %s %d", &encoding, &has); n == 2 && 0 <= has && has < c.program.bytes {
		c.report(Status{Host: p.host, State: Copying})
		var content io.Reader
		if content, err = c.program.content(has, encoding == "gzip"); err == nil {
			word, err = ask(content)
		}
	}
	if word != "worker" {
		return errors.Join(err, io.ErrUnexpectedEOF)
	}
	return writeToken(timedWriter{p.to}, w.token)
}

// timedWriter gives each piece of a write its own deadline. So a stalled copy fails, but a slow one does not.
type timedWriter struct{ to *os.File }

func (w timedWriter) Write(b []byte) (n int, _ error) {
	defer func() { _ = w.to.SetDeadline(time.Time{}) }()
	for piece := range slices.Chunk(b, maxWrite) {
		_ = w.to.SetDeadline(time.Now().Add(stepWithin))
		written, err := w.to.Write(piece)
		n += written
		if err != nil {
			return n, err
		}
	}
	return n, nil
}

// serve serves a worker's connections until its session ends. It waits up to stepWithin for the first connection,
// and returns the time at which that connection arrived.
func (c *client) serve(ctx context.Context, p *process, w worker) (readyAt time.Time, err error) {
	session, err := yamux.Server(watched{p.pipes}, sessionConfig())
	if err != nil {
		return readyAt, err
	}
	var served sync.WaitGroup
	defer served.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer session.Close()
	first, stop := context.WithTimeoutCause(ctx, stepWithin, os.ErrDeadlineExceeded)
	defer stop()
	for within := first; session.NumStreams() <= maxConns; within = ctx {
		stream, err := session.AcceptStreamWithContext(within)
		if err != nil {
			return readyAt, cmp.Or(context.Cause(within), err)
		}
		if readyAt.IsZero() {
			readyAt = time.Now()
			p.stderr.forget()
			c.report(Status{Host: p.host, State: Ready})
			w.ready()
		}
		served.Go(func() { w.serve(ctx, conn{pace(stream, session.Ping), address(p.host.Name)}) })
	}
	return readyAt, errFlood
}
