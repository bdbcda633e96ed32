// Package box decides what the programs of jobs may see and use on a worker that
// works for others: which variables of its environment, which files, and how much
// memory. Bubblewrap and the system's control groups see to it, where they are to be
// had. Which programs run at all is decided elsewhere.
//
// A program sees the system's folders, and those that its operator names, without being
// able to write there; the data folders as the worker does; a /tmp of its own; what its
// job has brought; and its own processes. What isn't on this list isn't there.
package box

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"time"
)

// What a worker does about the sandbox.
const (
	Auto = "auto" // it uses one where that works, and says so where it doesn't
	On   = "on"   // it doesn't start without
	Off  = "off"  // its programs see what its user does
)

// Sandboxes are the words for that.
var Sandboxes = []string{Auto, On, Off}

// Config says what programs may see and use.
type Config struct {
	// Sandbox is Auto, On or Off; Auto when empty.
	Sandbox string
	// Env are the variables that programs get of the worker's environment beside
	// harmless ones, and that jobs may set.
	Env Names
	// Read are folders and files, devices among them, that programs see beside the
	// system's.
	Read []string
	// Secrets are files that no program may see, wherever they lie.
	Secrets []string
	// Roots are the data folders.
	Roots []string
	// ReadOnly lists the Roots that programs may only read.
	ReadOnly []string
	// Temp is the worker's folder for temporary files.
	Temp string
	// Logger is told, once, what is not to be had.
	Logger *slog.Logger
}

// Box is where a worker's programs run. Nil is for a worker that works for its own user:
// programs see and use what that user does.
type Box struct {
	Config
	bwrap  string   // the program that makes sandboxes; empty without
	seen   []string // the folders that programs see
	system []string // bwrap's arguments for them, and for data roots
	data   []string
	groups groups
}

// Open finds out what there is to hold programs. It fails where there must be a sandbox
// and is none, or where something that programs are to see isn't there.
func Open(config Config) (*Box, error) {
	b := &Box{Config: config}
	for _, path := range b.Read {
		if _, err := os.Stat(path); err != nil {
			return nil, fmt.Errorf("check the folders of --allow-read: %w", err)
		}
	}
	if err := b.openSandbox(); err != nil {
		const hint = "install bubblewrap, and let the worker's user make user namespaces"
		if b.Sandbox == On {
			return nil, fmt.Errorf("no sandbox for programs (--sandbox on, the default with TLS or a token): %w: %s; "+
				"or use --sandbox off if every client may read this worker's key", err, hint)
		}
		b.Logger.Warn("programs run without a sandbox, and can read everything that the worker's user can, including its keys",
			"reason", err, "hint", hint+"; or use --sandbox off")
	}
	if b.bwrap == "" && len(b.ReadOnly) > 0 {
		b.Logger.Warn("without a sandbox, programs can write to read-only data roots", "roots", b.ReadOnly)
	}
	var err error
	if b.groups, err = openGroups(); err != nil {
		b.Logger.Warn("programs run without memory and process limits",
			"reason", err, "hint", "run the worker in a control group of its own, as systemd's Delegate=yes makes it")
	}
	return b, nil
}

// patience is how long it may take to try the sandbox.
const patience = 10 * time.Second

// openSandbox looks for bubblewrap, and whether it works here.
func (b *Box) openSandbox() (err error) {
	if b.Sandbox == Off {
		return nil
	}
	if b.bwrap, err = exec.LookPath("bwrap"); err != nil {
		return err
	}
	b.arrange()
	basic := b.system
	b.system = append([]string{"--unshare-user", "--disable-userns"}, basic...)
	strict := b.try()
	if strict == nil {
		return nil
	}
	b.system = basic
	if err := b.try(); err != nil {
		b.bwrap = ""
		return err
	}
	b.Logger.Warn("the sandbox can't stop programs from creating user namespaces, which expose more of the kernel",
		"reason", strict, "hint", "install bubblewrap 0.8 or later, without setuid")
	return nil
}

// try runs a program in the sandbox.
func (b *Box) try() error {
	cell, err := b.Cell(0)
	if err != nil {
		return err
	}
	defer cell.Close()
	command, err := cell.Command("/bin/sh", "", []string{"sh", "-c", ":"}, nil)
	if err == nil {
		defer command.Close()
		ctx, cancel := context.WithTimeout(context.Background(), patience)
		defer cancel()
		try := exec.CommandContext(ctx, command.Path, command.Argv[1:]...)
		try.ExtraFiles = command.More
		var out []byte
		if out, err = try.CombinedOutput(); err != nil {
			err = fmt.Errorf("%w: %s", err, bytes.TrimSpace(out))
		}
	}
	return err
}

// sees says whether programs see a path.
func (b *Box) sees(path string) bool {
	return slices.ContainsFunc(b.seen, func(folder string) bool { return inside(folder, path) })
}

func inside(folder, path string) bool {
	return folder == path || strings.HasPrefix(path, strings.TrimSuffix(folder, "/")+"/")
}

// bothWays are a path and, where that is another one, the path to which its links lead;
// none for no path.
func bothWays(path string) []string {
	if path == "" {
		return nil
	}
	path, err := filepath.Abs(path)
	if err != nil {
		return nil
	}
	if real, err := filepath.EvalSymlinks(path); err == nil && real != path {
		return []string{path, real}
	}
	return []string{path}
}

// removeAll removes a program's folder, also where it has locked itself out of some of it.
func removeAll(folder string) error {
	if err := os.RemoveAll(folder); err == nil {
		return nil
	}
	unlock := func(path string, entry os.DirEntry, _ error) error {
		if entry == nil || !entry.IsDir() {
			return nil
		}
		return os.Chmod(path, 0o700)
	}
	return errors.Join(filepath.WalkDir(folder, unlock), os.RemoveAll(folder))
}
