package storeurl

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

	"github.com/millrace/millrace/internal/storage/store"
)

// The tests run their own binary as a child process. These environment variables tell the child what to do, and
// which store to use.
const (
	childJob   = "MILLRACE_TEST_JOB"
	childStore = "MILLRACE_TEST_STORE"
)

var childJobs = map[string]func(context.Context, store.Store) error{
	"win":  raceToCreate,
	"fill": createUntilKilled,
}

func runChild(job string) int {
	ctx := context.Background()
	s, err := Open(ctx, os.Getenv(childStore))
	if err == nil {
		err = childJobs[job](ctx, s)
	}
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		return 1
	}
	return 0
}

// childProcess is a running child, which prints the name of each object that it has created.
type childProcess struct {
	*exec.Cmd
	in    io.Writer
	lines *bufio.Scanner
}

func startChild(t *testing.T, job, location string) childProcess {
	t.Helper()
	c := exec.CommandContext(t.Context(), os.Args[0])
	c.Env = append(os.Environ(), childJob+"="+job, childStore+"="+location)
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
	return childProcess{c, in, bufio.NewScanner(out)}
}

const contestedObjects = 100

// raceToCreate races another process to create the same objects, and prints the name of each object that it has
// created. It starts when it reads a byte from standard input.
func raceToCreate(ctx context.Context, s store.Store) error {
	fmt.Println("ready")
	if _, err := os.Stdin.Read(make([]byte, 1)); err != nil {
		return err
	}
	for i := range contestedObjects {
		name := fmt.Sprintf("contested/%d", i)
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
func TestStore_OnlyOneProcessCreatesEachObject(t *testing.T) {
	eachStore(t, func(t *testing.T, location string) {
		sides := []childProcess{startChild(t, "win", location), startChild(t, "win", location)}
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
			t.Logf("process %d created %d objects", i, len(won)-before)
		}
		for name, times := range won {
			if times != 1 {
				t.Errorf("%s was created %d times, want once", name, times)
			}
		}
		if len(won) != contestedObjects {
			t.Errorf("%d of %d objects were created", len(won), contestedObjects)
		}
	})
}

// contentOf returns an object's expected content, which is long enough for several writes.
func contentOf(name string) string { return strings.Repeat(name+"\n", 20_000) }

// createUntilKilled creates objects, several at a time, until it is killed.
func createUntilKilled(ctx context.Context, s store.Store) error {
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

// readAcks reads the names of n objects that the process has created. A negative n reads until
// it exits.
func (w childProcess) readAcks(n int) (names []string) {
	for (n < 0 || len(names) < n) && w.lines.Scan() {
		names = append(names, w.lines.Text())
	}
	return names
}

// checkAckedObjects checks that every acknowledged object exists, and that every object is complete.
func checkAckedObjects(t *testing.T, s store.Store, acked []string) {
	t.Helper()
	listed := map[string]bool{}
	for o, err := range s.List(t.Context(), "", "") {
		if err != nil {
			t.Fatal(err)
		}
		listed[o.Name] = true
		r, err := s.Read(t.Context(), o.Name, 0, -1)
		if err != nil {
			t.Fatal(err)
		}
		if data, err := io.ReadAll(r); err != nil || string(data) != contentOf(o.Name) {
			t.Errorf("%s: %d bytes, %v", o.Name, len(data), err)
		}
		r.Close()
	}
	lost := slices.DeleteFunc(slices.Clone(acked), func(name string) bool { return listed[name] })
	if len(lost) > 0 || len(acked) == 0 {
		t.Errorf("%d of %d objects are lost", len(lost), len(acked))
	}
	t.Logf("%d objects were acknowledged, %d exist", len(acked), len(listed))
}

// A killed process leaves only complete objects, including all that it acknowledged.
func TestDurability_ObjectsSurviveKilledWriter(t *testing.T) {
	location := filepath.Join(t.TempDir(), "store")
	s := mustOpen(t, location)
	var acked []string
	for round := range 10 {
		c := startChild(t, "fill", location)
		acked = append(acked, c.readAcks(3+round)...)
		if err := c.Process.Kill(); err != nil {
			t.Fatal(err)
		}
		acked = append(acked, c.readAcks(-1)...)
		c.Wait() //nolint:errcheck // it was killed
	}
	checkAckedObjects(t, s, acked)
}
