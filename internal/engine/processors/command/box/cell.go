package box

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/millrace/millrace/internal/engine/sandboxdir"
)

// Cell confines one program and its descendants. A nil Cell confines nothing.
type Cell struct {
	box   *Box
	own   *sandboxdir.Folder // the program's private folder
	temp  string             // the path of the private folder inside the sandbox
	home  *sandboxdir.Folder // the subfolder homeName of the private folder
	group *group             // nil without control groups
	init  *os.Process        // the sandbox's first process; nil without a sandbox, and before Start

	shared []string // the extra folders that were passed to Share

	writes sandboxdir.WriteDetector // searches the home folder
}

// homeName is the name of a program's HOME inside its private folder, which is its TMPDIR. The two differ so that
// results can be told apart from temporary files. The name is hidden so that it survives `rm -r $TMPDIR/*`.
const homeName = ".home"

// Cell makes a cell with a memory limit, in bytes; 0 means no limit.
func (b *Box) Cell(memory int64) (*Cell, error) {
	if b == nil {
		return nil, nil
	}
	if b.etc != nil {
		if err := b.etc.ensure(); err != nil {
			return nil, err
		}
	}
	own, err := sandboxdir.Make(b.Temp, "program-")
	if err != nil {
		return nil, fmt.Errorf("make a folder for a program: %w", err)
	}
	c := &Cell{box: b, own: own, temp: own.Path(".")}
	if c.Sandboxed() && !b.sees("/tmp") {
		c.temp = "/tmp"
	}
	c.home, err = own.MakeSubfolder(homeName)
	if err != nil {
		return nil, errors.Join(fmt.Errorf("make a home folder for a program: %w", err), c.Close())
	}
	if err := c.linkCache(); err != nil {
		return nil, errors.Join(err, c.Close())
	}
	c.group, err = b.groups.make(memory)
	if err != nil {
		return nil, errors.Join(err, c.Close())
	}
	return c, nil
}

// FolderVariables returns the program's HOME and TMPDIR, or nil if the program inherits them.
func (c *Cell) FolderVariables() map[string]string {
	if c == nil {
		return nil
	}
	return map[string]string{"HOME": filepath.Join(c.temp, homeName), "TMPDIR": c.temp}
}

// FindWritten returns a file in the program's home folder that Close will delete, as ~/NAME, or "" if it finds none.
func (c *Cell) FindWritten() string {
	if c == nil {
		return ""
	}
	if name := c.writes.FindFile(c.home, sandboxdir.IsHiddenOrCache); name != "" {
		return "~/" + name
	}
	return ""
}

// Share lets the program use more folders. It ignores empty paths. Call it before Command.
func (c *Cell) Share(folders ...string) {
	if c != nil {
		c.shared = folders
	}
}

// Sandboxed reports whether the program runs under bubblewrap. If a signal kills such a program, the exit
// status is 128 plus the signal's number.
func (c *Cell) Sandboxed() bool { return c != nil && c.box.Sandboxed() }

// Command is a program, ready to start.
type Command struct {
	Path      string
	Argv, Env []string
	// More lists additional open files for the program. They get the descriptors 3, 4 and so on.
	More []*os.File

	handshake handshake // empty without a sandbox
}

// Close closes the command's files. It may be called several times.
func (c *Command) Close() {
	c.closeMore()
	c.handshake.info.Close()
	c.handshake.block.Close()
}

func (c *Command) closeMore() {
	for _, file := range c.More {
		file.Close()
	}
}

// pipe appends a pipe to More. The command can read the given data from that pipe.
func (c *Command) pipe(data []byte) error {
	out, in, err := os.Pipe()
	if err != nil {
		return err
	}
	c.More = append(c.More, out)
	go func() { // write in the background, because the data may exceed the pipe's buffer
		defer in.Close()
		// The write fails only if the command has failed, and that failure is reported elsewhere.
		_, _ = in.Write(data)
	}()
	return nil
}

// Command prepares the executable at path to run in the cell. The folder argument is the folder with the job's
// uploads, if any, and tables is the folder with the copies of the job's tables.
func (c *Cell) Command(path, folder, tables string, argv, env []string) (*Command, error) {
	for _, text := range slices.Concat(argv, env, []string{path, folder, tables}) {
		if strings.ContainsRune(text, 0) { // refuse NUL, because bwrap would take the text after it as more options
			return nil, errors.New("an argument or an environment variable contains a NUL byte")
		}
	}
	if !c.Sandboxed() {
		return &Command{Path: path, Argv: argv, Env: env}, nil
	}
	// The path of an uploaded program is hostile, so only the sandbox resolves it.
	if isUpload := folder != "" && inside(folder, path); !isUpload {
		for _, at := range mountPoints(path) {
			if !c.box.sees(at) {
				return nil, fmt.Errorf("%s is outside the folders that programs can read on this worker (--allow-read adds folders, and --python-env default=VENV a Python environment)", at)
			}
		}
		path = withResolved(path)[0]
	}
	filter, err := keyringFilter()
	if err != nil {
		return nil, err
	}
	own, arguments := splitEnv(env)
	pipes := []string{"--args", "3", "--seccomp", "4", "--info-fd", "5", "--block-fd", "6"}
	line := slices.Concat([]string{"bwrap"}, pipes, c.box.arguments(c, folder, tables), []string{"--", path}, argv[1:])
	command := &Command{Path: c.box.bwrap, Argv: line, Env: own}
	if err := errors.Join(command.pipe(arguments), command.pipe(filter), command.openHandshake()); err != nil {
		command.Close()
		return nil, err
	}
	return command, nil
}

// splitEnv returns the environment for bwrap itself, and the bwrap arguments that set the program's environment.
// bwrap itself gets only the MILLRACE_ variables, which identify the process. With the full environment, it would
// obey a job's LD_PRELOAD before the sandbox exists. The caller sends the arguments through a pipe, because all
// users can read a command line.
func splitEnv(env []string) (own []string, text []byte) {
	for _, entry := range env {
		name, value, _ := strings.Cut(entry, "=")
		if strings.HasPrefix(name, "MILLRACE_") {
			own = append(own, entry)
		}
		text = fmt.Appendf(text, "--setenv\x00%s\x00%s\x00", name, value)
	}
	return own, text
}

// SetMemory changes the memory limit, in bytes.
func (c *Cell) SetMemory(memory int64) {
	if c != nil {
		_ = c.group.setMemory(memory) // on failure, the old limit stays
	}
}

// Group returns the control group for the program; nil if there is none.
func (c *Cell) Group() *os.File {
	if c == nil || c.group == nil {
		return nil
	}
	return c.group.dir
}

// LimitsReached reports whether the program was killed for exceeding its memory limit, and whether it failed to
// start a process because of MaxProcesses.
func (c *Cell) LimitsReached() (memory, processes bool) {
	if c == nil || c.group == nil {
		return false, false
	}
	return c.group.count("memory.events", "oom_kill") > 0, c.group.count("pids.events", "max") > 0
}

// Close removes the program's files and control group. The program must have ended.
func (c *Cell) Close() error {
	if c == nil {
		return nil
	}
	if c.init != nil {
		_ = c.init.Release()
	}
	if c.home != nil {
		c.home.Close()
	}
	return errors.Join(c.group.close(), c.own.Discard())
}
