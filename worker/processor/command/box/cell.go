package box

import (
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
)

// Cell is where one program runs, with all that it starts. Nil holds nothing.
type Cell struct {
	box   *Box
	own   string // a folder for what it writes
	home  string // where the program sees that
	group *group // nil where there are none
}

// Cell makes the place for a program that may use so much memory, in bytes; 0 doesn't
// bound it.
func (b *Box) Cell(memory int64) (*Cell, error) {
	if b == nil {
		return nil, nil
	}
	own, err := os.MkdirTemp(b.Temp, "program-")
	if err != nil {
		return nil, fmt.Errorf("make a folder for a program: %w", err)
	}
	c := &Cell{box: b, own: own, home: own}
	if c.Sandboxed() && !b.sees("/tmp") {
		c.home = "/tmp"
	}
	if c.group, err = b.groups.make(memory); err != nil {
		return nil, errors.Join(err, c.Close())
	}
	return c, nil
}

// Home is the program's own folder, as the program sees it; empty when it has none.
func (c *Cell) Home() string {
	if c == nil {
		return ""
	}
	return c.home
}

// Sandboxed says whether the program sees only what it is to see. It is a process of its
// sandbox then, whose exit status is 128 and the signal where one has killed the program.
func (c *Cell) Sandboxed() bool { return c != nil && c.box.bwrap != "" }

// Command is what to start for a program.
type Command struct {
	Path      string
	Argv, Env []string
	// More are the open files after standard error.
	More []*os.File
}

// Close closes the command's files. Call it after starting the command.
func (c *Command) Close() {
	for _, file := range c.More {
		file.Close()
	}
}

// pipe adds a file from which the command reads data.
func (c *Command) pipe(data []byte) error {
	out, in, err := os.Pipe()
	if err != nil {
		return err
	}
	c.More = append(c.More, out)
	go func() { // the data may exceed the pipe's buffer
		defer in.Close()
		_, _ = in.Write(data) // fails only if the command does, which is reported elsewhere
	}()
	return nil
}

// Command is what to start for a program, given as its file, the folder that its job has
// brought (empty for none), its command line and its environment.
func (c *Cell) Command(path, folder string, argv, env []string) (*Command, error) {
	for _, text := range slices.Concat(argv, env, []string{path, folder}) {
		if strings.ContainsRune(text, 0) { // bwrap would read the rest as its own arguments
			return nil, errors.New("an argument or an environment variable contains a NUL byte")
		}
	}
	if !c.Sandboxed() {
		return &Command{Path: path, Argv: argv, Env: env}, nil
	}
	ways := bothWays(path)
	for _, at := range ways {
		if !c.box.sees(at) && (folder == "" || !inside(folder, at)) {
			return nil, fmt.Errorf("%s is outside the folders that programs can read on this worker (--allow-read adds folders)", at)
		}
	}
	filter, err := keyringFilter()
	if err != nil {
		return nil, err
	}
	own, arguments := surround(env)
	line := slices.Concat([]string{"bwrap", "--args", "3", "--seccomp", "4"}, c.box.arguments(c, folder), []string{"--", ways[0]}, argv[1:])
	command := &Command{Path: c.box.bwrap, Argv: line, Env: own}
	if err := errors.Join(command.pipe(arguments), command.pipe(filter)); err != nil {
		command.Close()
		return nil, err
	}
	return command, nil
}

// surround parts an environment into what bwrap itself gets, so that it can be found, and a
// text from which it reads the program's. A job's LD_PRELOAD would be obeyed by bwrap before
// there is a sandbox, and arguments can be seen by everybody.
func surround(env []string) (own []string, text []byte) {
	for _, entry := range env {
		name, value, _ := strings.Cut(entry, "=")
		if strings.HasPrefix(name, "MILLRACE_") {
			own = append(own, entry)
		}
		text = fmt.Appendf(text, "--setenv\x00%s\x00%s\x00", name, value)
	}
	return own, text
}

// Give sets how much memory the program may use from now on, in bytes.
func (c *Cell) Give(memory int64) {
	if c != nil {
		_ = c.group.give(memory) // else it is as much as before
	}
}

// Group is the control group that the program is to start in; nil where there is none.
func (c *Cell) Group() *os.File {
	if c == nil || c.group == nil {
		return nil
	}
	return c.group.dir
}

// Lacked says what the program had too little of: memory, for which it was killed, or
// processes, of which it got no more.
func (c *Cell) Lacked() (memory, processes bool) {
	if c == nil || c.group == nil {
		return false, false
	}
	return c.group.count("memory.events", "oom_kill") > 0, c.group.count("pids.events", "max") > 0
}

// Close removes what the program has left. Nothing of it may be running.
func (c *Cell) Close() error {
	if c == nil {
		return nil
	}
	return errors.Join(c.group.close(), removeAll(c.own))
}
