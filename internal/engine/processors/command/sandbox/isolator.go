// Package sandbox confines the programs that jobs run on a shared worker. It restricts their environment, files
// and memory, using bubblewrap or Landlock, and control groups, where these are available. It doesn't decide which
// programs may run.
//
// A program can read the system's folders, a copy of the public files in /etc, and any extra paths that the operator
// allows. It has the same access to the data roots as the worker. It also gets its job's uploads, its user's cache
// folder and a private /tmp. It sees only its own processes. Nothing is hidden inside a visible folder, so Open checks
// that the worker's secrets are elsewhere.
//
// Where bubblewrap doesn't work, as in an ordinary container, the package falls back to Landlock. A program can then
// open the same paths, but shares the worker's file system and process list.
package sandbox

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

	"github.com/millrace/millrace/internal/engine/processors/command/gpu"
	"github.com/millrace/millrace/internal/engine/processors/command/sandbox/landlock"
)

// The sandbox modes.
const (
	ModeAuto = "auto" // use a sandbox if possible, and otherwise warn
	ModeOn   = "on"   // fail to start without a sandbox
	ModeOff  = "off"  // programs have all rights of the worker's user
)

// Modes lists the modes.
var Modes = []string{ModeAuto, ModeOn, ModeOff}

// Level names the mechanism that confines programs. The API and `millrace workers` show these names.
type Level string

// The levels, from the strongest to the weakest.
const (
	LevelFull     Level = "full"     // bubblewrap, with namespaces
	LevelLandlock Level = "landlock" // Landlock, which needs no privileges
	LevelNone     Level = "none"     // no sandbox
)

// Config configures an Isolator.
type Config struct {
	// Sandbox is ModeAuto, ModeOn or ModeOff. An empty string means ModeAuto.
	Sandbox string
	// AllowedEnv lists additional variables that programs inherit from the worker, and that jobs may set.
	AllowedEnv EnvPatterns `json:"Env"`
	// ReadablePaths lists additional folders, files and devices that programs may read.
	ReadablePaths []string `json:"Read"`
	// ProgramPaths lists the files and folders of the programs that the operator allows. Each of these paths that
	// exists is readable in the sandbox.
	ProgramPaths []string `json:"Programs"`
	// CacheDir is the folder that contains each user's cache folder. If it is empty, programs have no cache.
	CacheDir string `json:"Cache"`
	// Secrets are the worker's keys and other private files, which must be outside the folders that programs see.
	Secrets []Secret
	// HasTokenOnCommandLine means that the worker's arguments contain its token.
	HasTokenOnCommandLine bool
	// TrustedUsers means that the operator trusts all users of this worker with its secrets. A visible secret then
	// causes a warning instead of an error, as it does with ModeAuto.
	TrustedUsers bool
	// DataRoots are the folders in which jobs may read and write data.
	DataRoots []string `json:"Roots"`
	// ReadOnlyRoots lists the DataRoots that programs may only read.
	ReadOnlyRoots []string `json:"ReadOnly"`
	// CheckUnwritable refuses a path that a job could change. It may be nil.
	CheckUnwritable func(path string) error `json:"-"`
	// CgroupPath is the path of the control group that the worker's supervisor prepared with PrepareOwnCgroup. It may
	// be empty.
	CgroupPath string `json:"Group"`
	// DisableCgroups runs programs without control groups, and so without limits. Preparing the groups would move the
	// worker's process into another group, which a library must not do to its user's program.
	DisableCgroups bool `json:"NoGroups"`
	// TempDir is the worker's folder for temporary files.
	TempDir string `json:"Temp"`
	// GPUDriver is the driver of the worker's GPUs. It is empty if the worker has none.
	GPUDriver gpu.Driver `json:"-"`
	// Logger gets a warning for each unavailable protection.
	Logger *slog.Logger
}

// Isolator confines a worker's programs. A nil Isolator confines nothing; it is for the user's own jobs.
type Isolator struct {
	Config
	pathList
	level           Level
	bwrapPath       string    // the path of bubblewrap, for LevelFull
	systemMountArgs []string  // bwrap's arguments for namespaces and system folders
	dataMountArgs   []string  // bwrap's arguments for data roots, ReadablePaths and ProgramPaths
	etc             *etcCopy  // nil except at LevelFull, and while Open tests the sandbox
	publicEtcFiles  []string  // the files of /etc that programs may read at LevelLandlock
	gpuAccess       gpuAccess // empty unless ForUser was given GPUs
	user            string    // the user that was passed to ForUser
	userCacheDir    string    // the cache folder of that user
	parentCgroup    parentCgroup

	isolatesAbstractSockets bool // each sandbox has its own abstract Unix sockets; see withIsolatedAbstractSockets
}

// Open detects the available protections. It fails if a required sandbox is unavailable or would show a secret to
// untrusted users, or if a path in ReadablePaths is missing.
func Open(config Config) (*Isolator, error) {
	iso := &Isolator{Config: config, level: LevelNone}
	for _, path := range iso.ReadablePaths {
		if _, err := os.Stat(path); err != nil {
			return nil, fmt.Errorf("check the folders of --allow-read: %w", err)
		}
	}
	iso.initCacheDir()

	if err := iso.enableStrongestLevel(); err != nil {
		hint := sandboxErrorHint(err)
		if iso.Sandbox == ModeOn {
			return nil, fmt.Errorf("no sandbox for programs (--sandbox on, the default with TLS or a token): %w: %s; "+
				"or use --sandbox off if every client may read this worker's key", err, hint)
		}
		iso.Logger.Warn("programs run without a sandbox, and can read everything that the worker's user can, including its keys",
			"reason", err, "hint", hint+"; or use --sandbox off")
	}

	if err := iso.refuseOrWarnOfExposure(errors.Join(iso.checkSecretsHidden(), iso.checkControlSockets())); err != nil {
		return nil, err
	}
	if !iso.IsSandboxed() && len(iso.ReadOnlyRoots) > 0 {
		iso.Logger.Warn("without a sandbox, programs can write to read-only data roots", "roots", iso.ReadOnlyRoots)
	}

	iso.prepareGPUs()

	// Enable the control groups only after the sandbox has been chosen. Otherwise their failure would look like
	// that of the sandbox, and ModeAuto would run programs unconfined.
	if !iso.DisableCgroups {
		if err := iso.enableCgroups(); err != nil {
			iso.Logger.Warn("programs run without memory and process limits", "reason", err, "hint", cgroupErrorHint(err))
		}
	}
	if iso.level == LevelFull {
		iso.etc = iso.newEtcCopy()
	}
	return iso, nil
}

// refuseOrWarnOfExposure returns an error about exposed secrets if the sandbox must hide them, and otherwise logs it.
func (iso *Isolator) refuseOrWarnOfExposure(err error) error {
	if err == nil || iso.Sandbox == ModeOn && !iso.TrustedUsers {
		return err
	}
	iso.Logger.Warn("the sandbox doesn't hide all of the worker's private files", "reason", err)
	return nil
}

// sandboxErrorHint returns advice for an error of enableBubblewrap.
func sandboxErrorHint(err error) string {
	if errors.Is(err, exec.ErrNotFound) {
		return "install bubblewrap"
	}
	return "check that the worker's user may run bubblewrap and create user namespaces, " +
		"and that no systemd setting such as RestrictNamespaces= or RestrictSUIDSGID= prevents it"
}

// cgroupErrorHint returns advice for an error of enableCgroups.
func cgroupErrorHint(err error) string {
	if errors.Is(err, syscall.ENOSYS) || errors.Is(err, syscall.E2BIG) {
		return "limits need the clone3 system call of Linux 5.7 or later; " +
			"remove RestrictNamespaces= from the worker's systemd unit, or allow clone3 in its seccomp profile"
	}
	return "run the worker in a control group of its own, as systemd's Delegate=yes makes it"
}

// enableCgroups gives each program a control group, unless that would prevent programs from starting.
func (iso *Isolator) enableCgroups() error {
	opened, err := openParentCgroup(iso.CgroupPath)
	if err != nil {
		return err
	}
	withoutGroups := *iso
	iso.parentCgroup = opened

	// The groups are not the cause if the trial program has started and then failed or timed out. Nor are they if it
	// also fails without a group, for example because there is no /bin/sh.
	err = iso.runTrialProgram()
	failedToStart := errors.As(err, new(syscall.Errno))
	if failedToStart && withoutGroups.runTrialProgram() == nil {
		iso.parentCgroup = ""
		return fmt.Errorf("cannot start a program in a control group: %w", err)
	}
	return nil
}

// IsSandboxed reports whether programs run in a sandbox.
func (iso *Isolator) IsSandboxed() bool { return iso.Level() != LevelNone }

// Level returns the level of the sandbox.
func (iso *Isolator) Level() Level {
	if iso == nil || iso.level == "" {
		return LevelNone
	}
	return iso.level
}

// trialProgramTimeout is the timeout for testing the sandbox.
const trialProgramTimeout = 10 * time.Second

// enableStrongestLevel selects the strongest level that works. It fails if none does, unless the sandbox is off.
func (iso *Isolator) enableStrongestLevel() error {
	if iso.Sandbox == ModeOff {
		return nil
	}

	iso.buildPathList()
	bwrapErr := iso.enableBubblewrap()
	if bwrapErr == nil {
		return nil
	}
	if err := iso.enableLandlock(); err != nil {
		return fmt.Errorf("%w (the fallback, Landlock, is unavailable too: %v)", bwrapErr, err)
	}

	iso.Logger.Info("bubblewrap is unavailable, so programs run in the weaker Landlock sandbox", "reason", bwrapErr)
	if landlock.Version() < landlock.ScopesVersion {
		iso.Logger.Warn("this kernel's Landlock can't stop programs from killing the worker and other jobs, or from outliving their job",
			"hint", "use Linux 6.12 or later")
	}
	return nil
}

// enableBubblewrap finds bubblewrap, and selects LevelFull if it works.
func (iso *Isolator) enableBubblewrap() (err error) {
	iso.bwrapPath, err = iso.findBwrap()
	if err != nil {
		return err
	}
	iso.level = LevelFull
	iso.buildCommonBwrapArgs()
	if err := iso.chooseUserNamespaceMode(); err != nil {
		iso.level = LevelNone
		return err
	}

	// Turn this protection on for a trial run, and keep it only if the run succeeds. It fails on old kernels, and with
	// a setuid bwrap.
	iso.isolatesAbstractSockets = true
	iso.isolatesAbstractSockets = iso.runTrialProgram() == nil
	return nil
}

// chooseUserNamespaceMode forbids new user namespaces in the sandbox, if bubblewrap can do that. It fails if no sandbox
// works at all.
func (iso *Isolator) chooseUserNamespaceMode() error {
	basic := iso.systemMountArgs
	iso.systemMountArgs = append([]string{"--unshare-user", "--disable-userns"}, basic...)
	strictErr := iso.runTrialProgram()
	if strictErr == nil {
		return nil
	}

	iso.systemMountArgs = basic
	if err := iso.runTrialProgram(); err != nil {
		return err
	}
	iso.Logger.Warn("the sandbox can't stop programs from creating user namespaces, which expose more of the kernel",
		"reason", strictErr, "hint", "install bubblewrap 0.8 or later, without setuid")
	return nil
}

// findBwrap returns the path of bubblewrap. That program runs outside the sandbox, so jobs must not be able to
// replace it.
func (iso *Isolator) findBwrap() (string, error) {
	path, err := exec.LookPath("bwrap")
	if err != nil {
		return "", err
	}
	if iso.CheckUnwritable != nil {
		if err := iso.CheckUnwritable(path); err != nil {
			return "", err
		}
	}
	return path, nil
}

// runTrialProgram tests the protections that are enabled so far, by starting a program in the same way as a job does.
func (iso *Isolator) runTrialProgram() error {
	instance, err := iso.NewInstance(0)
	if err != nil {
		return err
	}
	defer instance.Close()
	command, err := instance.PrepareCommand("/bin/sh", "", "", []string{"sh", "-c", ":"}, nil)
	if err != nil {
		return err
	}

	ctx, cancel := context.WithTimeout(context.Background(), trialProgramTimeout)
	defer cancel()
	trial := exec.CommandContext(ctx, command.Path)
	trial.Args = command.Argv
	trial.ExtraFiles = command.ExtraFiles
	var out bytes.Buffer
	trial.Stderr = &out
	err = instance.Start(command, func(sys *syscall.SysProcAttr) error {
		trial.SysProcAttr = sys
		return trial.Start()
	})
	if err != nil {
		return err
	}
	defer instance.Kill()

	if err := trial.Wait(); err != nil {
		return fmt.Errorf("%w: %s", err, bytes.TrimSpace(out.Bytes()))
	}
	return nil
}

// isVisibleToPrograms reports whether a path is visible to programs.
func (iso *Isolator) isVisibleToPrograms(path string) bool {
	return slices.ContainsFunc(iso.visiblePaths, func(folder string) bool { return containsPath(folder, path) }) || isInEtcCopy(path)
}

func containsPath(folder, path string) bool {
	return folder == path || strings.HasPrefix(path, strings.TrimSuffix(folder, "/")+"/")
}

// absAndResolvedPaths returns the absolute form of a path. If resolving symbolic links gives a different path, it
// returns both paths.
func absAndResolvedPaths(path string) []string {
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

// resolvePath returns the absolute form of a path, with its symbolic links resolved.
func resolvePath(path string) string {
	paths := absAndResolvedPaths(path)
	if len(paths) == 0 {
		return path
	}
	return paths[len(paths)-1]
}
