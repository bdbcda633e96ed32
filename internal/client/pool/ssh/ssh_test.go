package ssh

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/yamux"
	"golang.org/x/sync/semaphore"
	"golang.org/x/time/rate"

	"github.com/millrace/millrace/internal/tests/longtest"
	"github.com/millrace/millrace/internal/tests/must"
	"github.com/millrace/millrace/internal/tests/otheruser"
)

func TestParseHosts(t *testing.T) {
	hosts, err := ParseHosts("# lab\na,4/ada@b.example:2222 # big, new", "fd00::1\n#off\nada@corp@c")
	if got := fmt.Sprint(hosts, err); got != "[{a 0} {ada@b.example:2222 4} {fd00::1 0} {ada@corp@c 0}] <nil>" {
		t.Fatal(got)
	}
	if got := fmt.Sprint(hosts[1].destinationArgs(), hosts[2].destinationArgs()); got != "[-p 2222 ada@b.example] [fd00::1]" {
		t.Error(got)
	}
	for _, bad := range []string{"", ":", "-oProxyCommand=x", "a,-v", "4/-v", "ada@-v", "0/a", "a,2/a", "a;b", "$(x)@a", strings.Repeat("a,", maxHosts+1)} {
		if hosts, err := ParseHosts(bad); err == nil {
			t.Errorf("%q is accepted as %v", bad, hosts)
		}
	}
}

func FuzzParseHosts(f *testing.F) {
	f.Add("4/ada@node1:22,::1")
	f.Fuzz(func(t *testing.T, list string) {
		hosts, _ := ParseHosts(list)
		for _, h := range hosts {
			if h.Name[0] == '-' || strings.ContainsAny(h.Name, "$`'\";&|<>() \n") {
				t.Errorf("%q is accepted", h.Name)
			}
		}
	})
}

func TestWorkers_RetryHostsWithBackoff(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		began := time.Now()
		var tries []time.Duration
		w := superviseHosts([]Host{{Name: "broken"}, {Name: "dies"}}, func(_ context.Context, h Host, w workerSpec) (time.Duration, error) {
			if h.Name == "broken" {
				return 0, errors.New("refused")
			}
			if tries = append(tries, time.Since(began)); len(tries) > 1 {
				return 0, errors.New("no route")
			}
			w.onReady()
			time.Sleep(time.Minute)
			return time.Minute, errors.New("closed")
		})
		defer w.Close()
		must.OK(t, w.WaitReady(t.Context()))
		if _, err := w.Accept(); fmt.Sprint(err) != "no host can be used:\n  broken: refused\n  dies: no route" {
			t.Error(err)
		}
		if got := fmt.Sprint(tries); got != "[0s 1m1s 1m3s 1m7s 1m15s 1m31s]" {
			t.Error(got)
		}
	})
}

func TestTunnel_FullConnectionBlocksNoOther(t *testing.T) {
	here, there := net.Pipe()
	server, err := yamux.Server(here, yamuxConfig())
	must.OK(t, err)
	defer server.Close()
	tunnel := &Tunnel{}
	tunnel.session, err = yamux.Client(there, yamuxConfig())
	must.OK(t, err)
	tunnel.dialRequests, tunnel.ChildSocket, err = socketPair()
	must.OK(t, err)
	defer tunnel.dialRequests.Close()
	go tunnel.relayConnections()
	dial, err := Dialer(tunnel.ChildSocket)
	must.OK(t, err)
	defer runtime.KeepAlive(dial) // otherwise the garbage collector may close its socket, which ends the tunnel

	bulk, err := dial(t.Context(), "")
	must.OK(t, err)
	defer bulk.Close()
	_, err = server.Accept() // the server never reads this connection
	must.OK(t, err)
	_, err = bulk.Write(make([]byte, 256<<10+1)) // write more than a new stream's window holds
	must.OK(t, err)
	beats, err := dial(t.Context(), "")
	must.OK(t, err)
	_, err = io.WriteString(beats, "beat")
	must.OK(t, err, beats.Close())
	accepted, err := server.Accept()
	must.OK(t, err)
	if got, err := io.ReadAll(accepted); string(got) != "beat" {
		t.Errorf("got %q, %v", got, err)
	}
	server.Close()
	<-tunnel.Ended()
}

// localHost is a client whose fake ssh command runs a shell on this machine. The binary that it copies to the
// "host" prints the last element of Config.WorkerArgs as an error message, and fails.
type localHost struct {
	*client
	folder    string // holds the copied versions of the binary
	copyCount int
}

// oddArgument must reach the binary unchanged.
const oddArgument = `it's "$HOME" \ ! *`

// newLocalHost makes a host whose login runs the given commands first.
func newLocalHost(t *testing.T, login string) *localHost {
	longtest.Skip(t)
	home := filepath.Join(t.TempDir(), "a home")
	t.Setenv("HOME", home)
	t.Setenv("XDG_CACHE_HOME", "")
	must.OK(t, os.Mkdir(home, 0o755),
		os.WriteFile(home+"/ssh", []byte("#!/bin/sh\n"+login+"\nexec /bin/sh\n"), 0o755),
		os.WriteFile(home+"/program", []byte("#!/bin/sh\nprintf '%s\\n' \"$3\" >&2; exit 2\n"), 0o755))
	p, err := openBinary(home + "/program")
	must.OK(t, err)
	t.Cleanup(func() { p.file.Close() })
	h := &localHost{folder: home + "/.cache/millrace/bin", client: &client{
		sshPath: home + "/ssh", binary: p, lastStatusByHost: map[Host]string{}, loginLimiter: rate.NewLimiter(rate.Inf, 0), copyLimiter: semaphore.NewWeighted(maxConcurrentCopies),
		rootChecker: newDataRootChecker(Config{}),
	}}
	h.Config = Config{WorkerArgs: []string{oddArgument}, Logger: slog.New(slog.DiscardHandler), OnStatusChange: func(s HostStatus) {
		if s.State == CopyingBinary {
			h.copyCount++
		}
	}}
	return h
}

func (h *localHost) checkRunFails(t *testing.T, name, want string) {
	t.Helper()
	if _, err := h.runWorker(t.Context(), Host{Name: name}, workerSpec{}); !strings.Contains(fmt.Sprint(err), want) {
		t.Errorf("got %v, want %q", err, want)
	}
}

func (h *localHost) checkCachedFiles(t *testing.T, want ...string) {
	t.Helper()
	got, _ := filepath.Glob(h.folder + "/*")
	for i := range got {
		got[i] = filepath.Base(got[i])
	}
	if slices.Sort(want); !slices.Equal(got, want) {
		t.Errorf("the folder holds %v, want %v", got, want)
	}
}

func TestBinaryCopy_SharedByHostsWithOneHome(t *testing.T) {
	h := newLocalHost(t, "umask 0; printf 'Welcome\\nno newline'; echo noise >&2")
	var runs sync.WaitGroup
	for i := range 2 * maxConcurrentCopies {
		runs.Go(func() { h.checkRunFails(t, fmt.Sprint(i), oddArgument) })
	}
	runs.Wait()
	h.checkCachedFiles(t, h.binary.checksum)
	if info, err := os.Stat(h.folder); err != nil || info.Mode().Perm() != 0o700 || h.copyCount > maxConcurrentCopies {
		t.Errorf("%d copies into %v, %v", h.copyCount, info, err)
	}
	h.copyCount = 0
	h.checkRunFails(t, "again", oddArgument)
	must.OK(t, os.Truncate(filepath.Join(h.folder, h.binary.checksum, "millrace"), 1))
	h.checkRunFails(t, "truncated", oddArgument)
	if h.copyCount != 1 {
		t.Errorf("%d more copies, want one for the truncated file", h.copyCount)
	}
}

func TestBinaryCopy_CompressedIfHostHasGzip(t *testing.T) {
	tools := t.TempDir()
	for _, name := range strings.Fields("uname wc sha256sum shasum find id mkdir chmod mktemp rm ls grep tail head cat mv touch") {
		if path, err := exec.LookPath(name); err == nil {
			must.OK(t, os.Symlink(path, filepath.Join(tools, name)))
		}
	}
	for login, compressed := range map[string]bool{"": true, "PATH=" + tools: false} {
		h := newLocalHost(t, `mkfifo "$HOME/in"; exec 3<&0; tee "$HOME/sent" <&3 >"$HOME/in" 2>&- & exec <"$HOME/in"; `+login)
		path := os.Getenv("HOME") + "/program"
		text, err := os.ReadFile(path)
		must.OK(t, err, os.WriteFile(path, append(text, strings.Repeat("#\n", gzipMemberBytes)...), 0o755))
		h.binary, err = openBinary(path)
		must.OK(t, err)
		h.checkRunFails(t, "a", oddArgument)
		sent, err := os.Stat(os.Getenv("HOME") + "/sent")
		must.OK(t, err, h.binary.file.Close())
		if sent.Size() < h.binary.sizeBytes/10 != compressed {
			t.Errorf("after %q, %d bytes are sent for a binary of %d", login, sent.Size(), h.binary.sizeBytes)
		}
	}
}

func TestBinaryCopy_ResumesAfterInterruption(t *testing.T) {
	// The first login loses its input after 300 kB. The second login saves its input to a file, so that the test
	// can measure it.
	h := newLocalHost(t, `cd; rm -f in; mkfifo in; exec 3<&0
		if [ -e once ]; then tee sent; else : >once; dd bs=1 count=300000; fi <&3 >in 2>/dev/null & exec <in 3<&-`)
	path, noise := os.Getenv("HOME")+"/program", make([]byte, 400_000)
	rand.Read(noise)
	text, err := os.ReadFile(path)
	must.OK(t, err, os.WriteFile(path, append(text, noise...), 0o755))
	h.binary, err = openBinary(path)
	must.OK(t, err)
	h.checkRunFails(t, "a", "")
	h.checkCachedFiles(t, "part."+h.binary.checksum)
	h.checkRunFails(t, "a", oddArgument)
	h.checkCachedFiles(t, h.binary.checksum)
	sent, err := os.Stat(os.Getenv("HOME") + "/sent")
	if must.OK(t, err, h.binary.file.Close()); sent.Size() > h.binary.sizeBytes/2 {
		t.Errorf("%d of %d bytes are sent the second time", sent.Size(), h.binary.sizeBytes)
	}
}

func TestBinaryCopy_RemovesOldVersions(t *testing.T) {
	h := newLocalHost(t, "")
	version := func(digit string) string { return strings.Repeat(digit, 64) }
	for name, days := range map[string]int{version("1"): 3, version("2"): 4, version("3"): 5, version("4"): 6, "part.old": 3, "part.new": 0, "notes": 9} {
		path, used := filepath.Join(h.folder, name), time.Now().AddDate(0, 0, -days)
		must.OK(t, os.MkdirAll(path, 0o700), os.Chtimes(path, used, used))
	}
	h.checkRunFails(t, "a", oddArgument)
	h.checkCachedFiles(t, h.binary.checksum, version("1"), version("2"), version("3"), "part.new", "notes")
}

func TestBinaryCopy_RejectsWrongChecksumOrPlatform(t *testing.T) {
	h := newLocalHost(t, "")
	h.binary.checksum = strings.Repeat("0", 64)
	h.checkRunFails(t, "a", "wrong checksum")
	h.binary.platform = "Linux sparc"
	h.checkRunFails(t, "a", "another processor")
	h.checkCachedFiles(t)
}

func TestExplainExit(t *testing.T) {
	for login, want := range map[string]string{
		"echo '/h/millrace: libc.so.6: version `GLIBC_2.34 not found (required by /h)' >&2; exit 1": "GLIBC_2.34 not found; its glibc",
		`printf 'Host key verification failed.\r\n' >&2; exit 255`:                                  "check it with: ssh -p 2 a",
		`printf 'millrace: no\033[2J\nSee: help\n' >&2; exit 2`:                                     "no [2J",
		"export XDG_CACHE_HOME=/dev/null":                                                           "set XDG_CACHE_HOME",
		`printf 'No route\nConnection closed by UNKNOWN port 65535' >&2; exit 255`:                  "No route",
		"exec yes": "prints too much",
		"exit":     "without starting a worker",
	} {
		newLocalHost(t, login).checkRunFails(t, "a:2", want)
	}
}

func TestBinaryChecksum_CachedUntilBinaryChanges(t *testing.T) {
	dir := t.TempDir()
	t.Setenv("HOME", dir)
	t.Setenv("XDG_CACHE_HOME", dir)
	sum := func(header, rest string, second int64) string {
		path, written := dir+"/program", time.Unix(second, 0)
		must.OK(t, os.WriteFile(path, []byte(strings.Repeat(header, binaryHeaderBytes)+rest), 0o600), os.Chtimes(path, written, written))
		p, err := openBinary(path)
		must.OK(t, err)
		p.file.Close()
		return p.checksum
	}
	first, same, later, rebuilt := sum("a", "1", 1), sum("a", "2", 1), sum("a", "2", 2), sum("b", "2", 2)
	if same != first || later == first || rebuilt == later {
		t.Error(first, same, later, rebuilt)
	}
}

func TestBinaryCopy_RejectsOtherUsersCache(t *testing.T) {
	folder, link := t.TempDir(), t.TempDir()
	must.OK(t, os.Mkdir(folder+"/millrace", 0o777), os.Symlink(t.TempDir(), link+"/millrace"))
	for _, cache := range []string{folder, link} {
		otheruser.Chown(t, cache+"/millrace")
		newLocalHost(t, "export XDG_CACHE_HOME="+cache).checkRunFails(t, "a", "a private folder")
	}
}
