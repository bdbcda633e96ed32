package open

import (
	"bufio"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"golang.org/x/sync/errgroup"

	"github.com/millrace/millrace/store"
)

// The tests run their own binary as a child process. These variables give it a job and a
// store.
const (
	childJob   = "MILLRACE_TEST_JOB"
	childStore = "MILLRACE_TEST_STORE"
)

var jobs = map[string]func(context.Context, store.Store) error{
	"race": func(ctx context.Context, s store.Store) error { return store.Race(ctx, s, "two-processes") },
	"win":  win,
	"fill": fill,
}

func child(job string) int {
	ctx := context.Background()
	s, err := Store(ctx, os.Getenv(childStore))
	if err == nil {
		err = jobs[job](ctx, s)
	}
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		return 1
	}
	return 0
}

// worker is a child process. It prints the objects that it has created.
type worker struct {
	*exec.Cmd
	in    io.Writer
	lines *bufio.Scanner
}

func start(t *testing.T, job, where string) worker {
	t.Helper()
	c := exec.CommandContext(t.Context(), os.Args[0])
	c.Env = append(os.Environ(), childJob+"="+job, childStore+"="+where)
	c.Stderr = t.Output()
	in, err := c.StdinPipe()
	if err != nil {
		t.Fatal(err)
	}
	out, err := c.StdoutPipe()
	if err != nil {
		t.Fatal(err)
	}
	if err := c.Start(); err != nil {
		t.Fatal(err)
	}
	return worker{c, in, bufio.NewScanner(out)}
}

const prizes = 100

// win competes with another process for the same objects, and prints the names that it won. It
// starts when it reads a byte.
func win(ctx context.Context, s store.Store) error {
	fmt.Println("ready")
	if _, err := os.Stdin.Read(make([]byte, 1)); err != nil {
		return err
	}
	for i := range prizes {
		name := fmt.Sprintf("prize/%d", i)
		switch err := s.Create(ctx, name, strings.NewReader("")); {
		case err == nil:
			fmt.Println(name)
		case !errors.Is(err, store.ErrExists):
			return err
		}
	}
	return nil
}

// Exactly one of two processes creates each object.
func TestTwoProcesses(t *testing.T) {
	eachStore(t, func(t *testing.T, where string) {
		sides := []worker{start(t, "win", where), start(t, "win", where)}
		for _, side := range sides {
			if !side.lines.Scan() {
				t.Fatal(side.Wait())
			}
		}
		for _, side := range sides {
			io.WriteString(side.in, "!") //nolint:errcheck // Wait reports a failure
		}
		won := map[string]int{}
		for i, side := range sides {
			before := len(won)
			for side.lines.Scan() {
				won[side.lines.Text()]++
			}
			if err := side.Wait(); err != nil {
				t.Fatal(err)
			}
			t.Logf("process %d won %d", i, len(won)-before)
		}
		for name, times := range won {
			if times != 1 {
				t.Errorf("%s was won %d times", name, times)
			}
		}
		if len(won) != prizes {
			t.Errorf("%d of %d objects were won", len(won), prizes)
		}
	})
}

// Race succeeds between two real processes.
func TestRaceOfProcesses(t *testing.T) {
	eachStore(t, func(t *testing.T, where string) {
		other := start(t, "race", where)
		if err := jobs["race"](t.Context(), open(t, where)); err != nil {
			t.Error(err)
		}
		if err := other.Wait(); err != nil {
			t.Error(err)
		}
	})
}

// contentOf returns an object's expected content, which is long enough for several writes.
func contentOf(name string) string { return strings.Repeat(name+"\n", 20_000) }

// fill creates objects, several at a time, until it is killed.
func fill(ctx context.Context, s store.Store) error {
	group, ctx := errgroup.WithContext(ctx)
	for range 4 {
		group.Go(func() error {
			for {
				name := "fill/" + rand.Text()
				if err := s.Create(ctx, name, strings.NewReader(contentOf(name))); err != nil {
					return err
				}
				fmt.Println(name)
			}
		})
	}
	return group.Wait()
}

// promises reads the names of n objects that the process has created. A negative n reads until
// it exits.
func (w worker) promises(n int) (names []string) {
	for (n < 0 || len(names) < n) && w.lines.Scan() {
		names = append(names, w.lines.Text())
	}
	return names
}

// checkFilled checks that every acknowledged object exists, and that every object is complete.
func checkFilled(t *testing.T, s store.Store, promised []string) {
	t.Helper()
	there := map[string]bool{}
	for o, err := range s.List(t.Context(), "", "") {
		if err != nil {
			t.Fatal(err)
		}
		there[o.Name] = true
		r, err := s.Read(t.Context(), o.Name, 0, -1)
		if err != nil {
			t.Fatal(err)
		}
		if data, err := io.ReadAll(r); err != nil || string(data) != contentOf(o.Name) {
			t.Errorf("%s: %d bytes, %v", o.Name, len(data), err)
		}
		r.Close()
	}
	lost := slices.DeleteFunc(slices.Clone(promised), func(name string) bool { return there[name] })
	if len(lost) > 0 || len(promised) == 0 {
		t.Errorf("%d of %d objects are lost", len(lost), len(promised))
	}
	t.Logf("%d objects were promised, %d are there", len(promised), len(there))
}

// A killed process leaves only complete objects, including all that it acknowledged.
func TestKilled(t *testing.T) {
	where := filepath.Join(t.TempDir(), "store")
	s := open(t, where)
	var promised []string
	for round := range 10 {
		c := start(t, "fill", where)
		promised = append(promised, c.promises(3+round)...)
		if err := c.Process.Kill(); err != nil {
			t.Fatal(err)
		}
		promised = append(promised, c.promises(-1)...)
		c.Wait() //nolint:errcheck // it was killed
	}
	checkFilled(t, s, promised)
}
