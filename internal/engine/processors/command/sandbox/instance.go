package sandbox

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/millrace/millrace/internal/engine/access/sandboxdir"
)

// Instance confines one program and its descendants. A nil Instance confines nothing.
//
// Invocations never share an instance, although setting one up costs more than a short program. An invocation could
// pass a descriptor of its /tmp to another job, which would then see the files of all later invocations.
//
// The caller creates it with NewInstance, and then calls SetSharedDirs, PrepareCommand and Start, in that order. Kill
// ends the sandbox, and Close removes its files.
type Instance struct {
	isolator          *Isolator
	privateDir        *sandboxdir.Folder // the program's private folder
	tempPathInSandbox string             // the path of the private folder inside the sandbox
	homeDir           *sandboxdir.Folder // the subfolder homeDirName of the private folder
	cgroup            *programCgroup     // nil without control groups
	initProcess       *os.Process        // the sandbox's first process; nil except at LevelFull, and before Start
	triggerGuard      func()             // makes the guard kill the program's processes; nil except at LevelLandlock

	sharedDirs   []string // the extra folders that were passed to SetSharedDirs
	timeZoneFile string   // see SetTimeZoneFile

	homeWriteDetector sandboxdir.WriteDetector // searches the home folder
}

// homeDirName is the name of a program's HOME inside its private folder, which is its TMPDIR. The two differ so that
// results can be told apart from temporary files. The name is hidden so that it survives `rm -r $TMPDIR/*`.
const homeDirName = ".home"

// NewInstance creates an instance with a memory limit, in bytes; 0 means no limit.
func (iso *Isolator) NewInstance(memory int64) (*Instance, error) {
	if iso == nil {
		return nil, nil
	}
	if iso.etc != nil {
		if err := iso.etc.ensureExists(); err != nil {
			return nil, err
		}
	}

	privateDir, err := sandboxdir.MakeTemp(iso.TempDir, "program-")
	if err != nil {
		return nil, fmt.Errorf("make a folder for a program: %w", err)
	}
	inst := &Instance{isolator: iso, privateDir: privateDir, tempPathInSandbox: privateDir.Path(".")}
	if iso.level == LevelFull && !iso.isVisibleToPrograms("/tmp") {
		inst.tempPathInSandbox = "/tmp"
	}

	inst.homeDir, err = privateDir.MakeSubfolder(homeDirName)
	if err != nil {
		return nil, errors.Join(fmt.Errorf("make a home folder for a program: %w", err), inst.Close())
	}
	if err := inst.symlinkUserCache(); err != nil {
		return nil, errors.Join(err, inst.Close())
	}
	inst.cgroup, err = iso.parentCgroup.createChild(memory)
	if err != nil {
		return nil, errors.Join(err, inst.Close())
	}
	return inst, nil
}

// HomeAndTempEnv returns the program's HOME and TMPDIR, or nil if the program inherits them.
func (inst *Instance) HomeAndTempEnv() map[string]string {
	if inst == nil {
		return nil
	}
	return map[string]string{"HOME": filepath.Join(inst.tempPathInSandbox, homeDirName), "TMPDIR": inst.tempPathInSandbox}
}

// FindFileLeftInHome returns a file in the program's home folder that Close will delete, as ~/NAME, or "" if it finds
// none.
func (inst *Instance) FindFileLeftInHome() string {
	if inst == nil {
		return ""
	}
	if name := inst.homeWriteDetector.FindFile(inst.homeDir, sandboxdir.IsHiddenOrCache); name != "" {
		return "~/" + name
	}
	return ""
}

// SetSharedDirs lets the program use more folders. It ignores empty paths. Call it before PrepareCommand.
func (inst *Instance) SetSharedDirs(folders ...string) {
	if inst != nil {
		inst.sharedDirs = folders
	}
}

// SetTimeZoneFile lets the program read the file that its TZ names. It ignores an empty path. Call it before
// PrepareCommand.
func (inst *Instance) SetTimeZoneFile(path string) {
	if inst != nil {
		inst.timeZoneFile = path
	}
}

// IsSandboxed reports whether the program runs in a sandbox of any level.
func (inst *Instance) IsSandboxed() bool { return inst != nil && inst.isolator.IsSandboxed() }

// HasInitProcess reports whether the program runs under bubblewrap, whose init process adopts its orphans. If a signal
// kills such a program, the exit status is 128 plus the signal's number.
func (inst *Instance) HasInitProcess() bool { return inst != nil && inst.isolator.level == LevelFull }

// Command is a program, ready to start.
type Command struct {
	Path      string
	Argv, Env []string
	// ExtraFiles lists additional open files for the program. They get the descriptors 3, 4 and so on.
	ExtraFiles []*os.File

	handshake handshakePipes // empty without a sandbox
}

// Close closes the command's files. It may be called several times.
func (c *Command) Close() {
	c.closeExtraFiles()
	c.handshake.pidPipe.Close()
	c.handshake.triggerPipe.Close()
}

func (c *Command) closeExtraFiles() {
	for _, file := range c.ExtraFiles {
		file.Close()
	}
}

// addDataPipe appends a pipe to ExtraFiles. The command can read the given data from that pipe.
func (c *Command) addDataPipe(data []byte) error {
	out, in, err := os.Pipe()
	if err != nil {
		return err
	}
	c.ExtraFiles = append(c.ExtraFiles, out)
	go func() { // write in the background, because the data may exceed the pipe's buffer
		defer in.Close()
		// The write fails only if the command has failed, and that failure is reported elsewhere.
		_, _ = in.Write(data)
	}()
	return nil
}

// PrepareCommand prepares the executable at path to run in this instance. uploadDir is the folder with the job's
// uploads, if any, and sideTableDir is the folder with the copies of the job's tables.
func (inst *Instance) PrepareCommand(path, uploadDir, sideTableDir string, argv, env []string) (*Command, error) {
	for _, text := range slices.Concat(argv, env, []string{path, uploadDir, sideTableDir}) {
		if strings.ContainsRune(text, 0) { // refuse NUL, because bwrap would take the text after it as more options
			return nil, errors.New("an argument or an environment variable contains a NUL byte")
		}
	}
	if !inst.IsSandboxed() {
		return &Command{Path: path, Argv: argv, Env: env}, nil
	}
	if inst.isolator.gpuAccess.refusal != nil {
		return nil, inst.isolator.gpuAccess.refusal
	}

	// The path of an uploaded program is untrusted, so only the sandbox resolves it.
	if isUpload := uploadDir != "" && containsPath(uploadDir, path); !isUpload {
		for _, at := range mountPoints(path) {
			if !inst.isolator.isVisibleToPrograms(at) {
				return nil, fmt.Errorf("%s is outside the folders that programs can read on this worker "+
					"(--allow-read adds folders, and --python-env default=VENV a Python environment)", at)
			}
		}
		path = absAndResolvedPaths(path)[0]
	}

	if inst.isolator.level == LevelLandlock {
		return inst.prepareLandlockCommand(path, uploadDir, sideTableDir, argv, env)
	}
	return inst.prepareBwrapCommand(path, uploadDir, sideTableDir, argv, env)
}

// prepareBwrapCommand returns the command that runs the executable at path under bubblewrap.
func (inst *Instance) prepareBwrapCommand(path, uploadDir, sideTableDir string, argv, env []string) (*Command, error) {
	filter, err := buildSeccompFilter(nil)
	if err != nil {
		return nil, err
	}
	var arguments []byte
	for _, entry := range env {
		name, value, _ := strings.Cut(entry, "=")
		arguments = fmt.Appendf(arguments, "--setenv\x00%s\x00%s\x00", name, value)
	}

	// The descriptors 3 to 6 are the pipes that are added to ExtraFiles below, in the same order.
	pipes := []string{"--args", "3", "--seccomp", "4", "--info-fd", "5", "--block-fd", "6"}
	line := slices.Concat([]string{"bwrap"}, pipes, inst.isolator.bwrapArgs(inst, uploadDir, sideTableDir), []string{"--", path}, argv[1:])
	command := &Command{Path: inst.isolator.bwrapPath, Argv: line, Env: identifyingEnv(env)}
	if err := errors.Join(command.addDataPipe(arguments), command.addDataPipe(filter), command.openHandshake()); err != nil {
		command.Close()
		return nil, err
	}
	return command, nil
}

// identifyingEnv returns the environment for the process that sets up a sandbox. That process gets only the MILLRACE_
// variables, which identify it. With the full environment, it would obey a job's LD_PRELOAD before the sandbox exists.
// The caller sends the program's environment through a pipe, because all users can read a command line.
func identifyingEnv(env []string) []string {
	return slices.DeleteFunc(slices.Clone(env), func(entry string) bool { return !strings.HasPrefix(entry, "MILLRACE_") })
}

// SetMemoryLimit changes the memory limit, in bytes.
func (inst *Instance) SetMemoryLimit(memory int64) {
	if inst != nil {
		_ = inst.cgroup.setMemoryLimit(memory) // on failure, the old limit stays
	}
}

// CgroupDir returns the control group for the program; nil if there is none.
func (inst *Instance) CgroupDir() *os.File {
	if inst == nil || inst.cgroup == nil {
		return nil
	}
	return inst.cgroup.dir
}

// LimitsReached reports whether the program was killed for exceeding its memory limit, and whether it failed to
// start a process because of MaxProcesses.
func (inst *Instance) LimitsReached() (memory, processes bool) {
	if inst == nil || inst.cgroup == nil {
		return false, false
	}
	return inst.cgroup.readEventCount("memory.events", "oom_kill") > 0, inst.cgroup.readEventCount("pids.events", "max") > 0
}

// Close removes the program's files and control group. The program must have ended.
func (inst *Instance) Close() error {
	if inst == nil {
		return nil
	}
	if inst.triggerGuard != nil {
		inst.triggerGuard()
	}
	if inst.initProcess != nil {
		_ = inst.initProcess.Release()
	}
	if inst.homeDir != nil {
		inst.homeDir.Close()
	}
	return errors.Join(inst.cgroup.killAndRemove(), inst.privateDir.Discard())
}
