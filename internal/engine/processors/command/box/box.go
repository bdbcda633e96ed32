// Package box confines the programs that jobs run on a shared worker. It restricts their environment, files
// and memory, using bubblewrap and control groups where these are available. It doesn't decide which programs
// may run.
//
// A program can read the system's folders, a copy of the public files in /etc, and any extra paths that the operator
// allows. It has the same access to the data roots as the worker. It also gets its job's uploads, its user's cache
// folder and a private /tmp. It sees only its own processes. Nothing is hidden inside a visible folder, so Open checks
// that the worker's secrets are elsewhere.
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
	"syscall"
	"time"
)

// The sandbox modes.
const (
	Auto = "auto" // use a sandbox if possible, and otherwise warn
	On   = "on"   // fail to start without a sandbox
	Off  = "off"  // programs have all rights of the worker's user
)

// Sandboxes lists the modes.
var Sandboxes = []string{Auto, On, Off}

// Config configures a Box.
type Config struct {
	// Sandbox is Auto, On or Off. An empty string means Auto.
	Sandbox string
	// Env lists additional variables that programs inherit from the worker, and that jobs may set.
	Env Names `json:"Env"`
	// Read lists additional folders, files and devices that programs may read.
	Read []string `json:"Read"`
	// Programs lists the files and folders of the programs that the operator allows. Each of these paths that
	// exists is readable in the sandbox.
	Programs []string `json:"Programs"`
	// Cache is the folder that contains each user's cache folder. If it is empty, programs have no cache.
	Cache string `json:"Cache"`
	// Secrets are the worker's keys and other private files, which must be outside the folders that programs see.
	Secrets []Secret
	// TrustedUsers means that the operator trusts all users of this worker with its secrets. A visible secret then
	// causes a warning instead of an error, as it does with Auto.
	TrustedUsers bool
	// Roots are the data folders.
	Roots []string `json:"Roots"`
	// ReadOnly lists the Roots that programs may only read.
	ReadOnly []string `json:"ReadOnly"`
	// CheckUnwritable refuses a path that a job could change. It may be nil.
	CheckUnwritable func(path string) error `json:"-"`
	// Group is the path of the control group that the worker's supervisor prepared with DivideGroup. It may be
	// empty.
	Group string `json:"Group"`
	// NoGroups runs programs without control groups, and so without limits. Preparing the groups would move the
	// worker's process into another group, which a library must not do to its user's program.
	NoGroups bool `json:"NoGroups"`
	// Temp is the worker's folder for temporary files.
	Temp string `json:"Temp"`
	// Logger gets a warning for each unavailable protection.
	Logger *slog.Logger
}

// Box confines a worker's programs. A nil Box confines nothing; it is for the user's own jobs.
type Box struct {
	Config
	bwrap  string   // the path of bubblewrap; empty without a sandbox
	seen   []string // the folders that programs see in full
	system []string // bwrap's arguments for namespaces and system folders
	data   []string // bwrap's arguments for data roots, Read and Programs
	etc    *etcCopy // nil without a sandbox, and while Open tests the sandbox
	user   string   // the user that was passed to For
	cache  string   // the cache folder of the user that was passed to For
	groups groups

	ownSockets bool // each sandbox has its own abstract Unix sockets; see withOwnSockets
}

// Open detects the available protections. It fails if a required sandbox is unavailable or would show a secret to
// untrusted users, or if a path in Read is missing.
func Open(config Config) (*Box, error) {
	b := &Box{Config: config}
	for _, path := range b.Read {
		if _, err := os.Stat(path); err != nil {
			return nil, fmt.Errorf("check the folders of --allow-read: %w", err)
		}
	}
	b.openCache()
	if err := b.openSandbox(); err != nil {
		hint := sandboxHint(err)
		if b.Sandbox == On {
			return nil, fmt.Errorf("no sandbox for programs (--sandbox on, the default with TLS or a token): %w: %s; "+
				"or use --sandbox off if every client may read this worker's key", err, hint)
		}
		b.Logger.Warn("programs run without a sandbox, and can read everything that the worker's user can, including its keys",
			"reason", err, "hint", hint+"; or use --sandbox off")
	}
	if err := b.checkSecrets(); err != nil {
		if b.Sandbox == On && !b.TrustedUsers {
			return nil, err
		}
		b.Logger.Warn("the sandbox doesn't hide all of the worker's private files", "reason", err)
	}
	if b.bwrap == "" && len(b.ReadOnly) > 0 {
		b.Logger.Warn("without a sandbox, programs can write to read-only data roots", "roots", b.ReadOnly)
	}
	// Enable the control groups only after the sandbox has been chosen. Otherwise their failure would look like
	// that of the sandbox, and Auto would run programs unconfined.
	if !b.NoGroups {
		if err := b.enableGroups(); err != nil {
			b.Logger.Warn("programs run without memory and process limits", "reason", err, "hint", groupsHint(err))
		}
	}
	if b.Sandboxed() {
		b.etc = b.newEtcCopy()
	}
	return b, nil
}

// sandboxHint returns advice for an error of openSandbox.
func sandboxHint(err error) string {
	if errors.Is(err, exec.ErrNotFound) {
		return "install bubblewrap"
	}
	return "check that the worker's user may run bubblewrap and create user namespaces, " +
		"and that no systemd setting such as RestrictNamespaces= or RestrictSUIDSGID= prevents it"
}

// groupsHint returns advice for an error of enableGroups.
func groupsHint(err error) string {
	if errors.Is(err, syscall.ENOSYS) || errors.Is(err, syscall.E2BIG) {
		return "limits need the clone3 system call of Linux 5.7 or later; " +
			"remove RestrictNamespaces= from the worker's systemd unit, or allow clone3 in its seccomp profile"
	}
	return "run the worker in a control group of its own, as systemd's Delegate=yes makes it"
}

// enableGroups gives each program a control group, unless that would prevent programs from starting.
func (b *Box) enableGroups() error {
	opened, err := openGroups(b.Group)
	if err != nil {
		return err
	}
	withoutGroups := *b
	b.groups = opened

	// The groups are not the cause if the probe has started and then failed or timed out. Nor are they if it also
	// fails without a group, for example because there is no /bin/sh.
	if err := b.runProbe(); errors.As(err, new(syscall.Errno)) && withoutGroups.runProbe() == nil {
		b.groups = ""
		return fmt.Errorf("cannot start a program in a control group: %w", err)
	}
	return nil
}

// Sandboxed reports whether programs run in a sandbox.
func (b *Box) Sandboxed() bool { return b != nil && b.bwrap != "" }

// probeTimeout is the timeout for testing the sandbox.
const probeTimeout = 10 * time.Second

// openSandbox finds bubblewrap, and tests it.
func (b *Box) openSandbox() (err error) {
	if b.Sandbox == Off {
		return nil
	}
	b.bwrap, err = b.findBwrap()
	if err != nil {
		return err
	}
	b.arrange()
	if err := b.chooseNamespaces(); err != nil {
		b.bwrap = ""
		return err
	}
	b.ownSockets = true
	b.ownSockets = b.runProbe() == nil // it fails on old kernels, and with a setuid bwrap
	return nil
}

// chooseNamespaces forbids new user namespaces in the sandbox, if bubblewrap can do that. It fails if no sandbox
// works at all.
func (b *Box) chooseNamespaces() error {
	basic := b.system
	b.system = append([]string{"--unshare-user", "--disable-userns"}, basic...)
	strict := b.runProbe()
	if strict == nil {
		return nil
	}
	b.system = basic
	if err := b.runProbe(); err != nil {
		return err
	}
	b.Logger.Warn("the sandbox can't stop programs from creating user namespaces, which expose more of the kernel",
		"reason", strict, "hint", "install bubblewrap 0.8 or later, without setuid")
	return nil
}

// findBwrap returns the path of bubblewrap. That program runs outside the sandbox, so jobs must not be able to
// replace it.
func (b *Box) findBwrap() (string, error) {
	path, err := exec.LookPath("bwrap")
	if err == nil && b.CheckUnwritable != nil {
		err = b.CheckUnwritable(path)
	}
	if err != nil {
		return "", err
	}
	return path, nil
}

// runProbe tests the protections that are enabled so far, by starting a program in the same way as a job does.
func (b *Box) runProbe() error {
	cell, err := b.Cell(0)
	if err != nil {
		return err
	}
	defer cell.Close()
	command, err := cell.Command("/bin/sh", "", "", []string{"sh", "-c", ":"}, nil)
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(context.Background(), probeTimeout)
	defer cancel()
	probe := exec.CommandContext(ctx, command.Path, command.Argv[1:]...)
	probe.ExtraFiles = command.More
	var out bytes.Buffer
	probe.Stderr = &out
	err = cell.Start(command, func(sys *syscall.SysProcAttr) error {
		probe.SysProcAttr = sys
		return probe.Start()
	})
	if err != nil {
		return err
	}
	defer cell.Kill()
	if err := probe.Wait(); err != nil {
		return fmt.Errorf("%w: %s", err, bytes.TrimSpace(out.Bytes()))
	}
	return nil
}

// sees reports whether a path is visible to programs.
func (b *Box) sees(path string) bool {
	return slices.ContainsFunc(b.seen, func(folder string) bool { return inside(folder, path) }) || isCopied(path)
}

func inside(folder, path string) bool {
	return folder == path || strings.HasPrefix(path, strings.TrimSuffix(folder, "/")+"/")
}

// withResolved returns the absolute form of a path. If resolving symbolic links gives a different path, it returns
// both paths.
func withResolved(path string) []string {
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

// resolved returns the absolute form of a path, with its symbolic links resolved.
func resolved(path string) string {
	paths := withResolved(path)
	if len(paths) == 0 {
		return path
	}
	return paths[len(paths)-1]
}
