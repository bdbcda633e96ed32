package command

import (
	"context"
	"errors"
	"fmt"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/worker/processor"
	"github.com/millrace/millrace/worker/processor/chain"
	"github.com/millrace/millrace/worker/processor/command/box"
)

// program runs one process for each batch.
type program struct {
	step    *pb.CommandStep
	box     *box.Box
	name    string // for people: the command "wc -w"
	argv    []string
	find    func() (string, error) // the path of its executable, looked up once
	base    func() []string        // the part of the environment that all batches share
	guarded sync.Once              // the step holds the guard
	guard   func()                 // lets it go
}

func newProgram(step *pb.CommandStep, in *box.Box) *program {
	p := &program{step: step, box: in, argv: step.GetArgv()}
	if step.GetOptions().GetShell() && !isShell(p.argv) {
		p.argv = []string{"/bin/sh", "-c", strings.Join(p.argv, " ")}
	}
	line := strings.Join(p.argv, " ")
	if isShell(p.argv) {
		line = p.argv[2]
	}
	p.name = fmt.Sprintf("the command %q", shorten(line))
	p.find = sync.OnceValues(func() (string, error) { return lookUp(p.argv) })
	p.base = sync.OnceValue(func() []string { return inherited(in, step.GetOptions().GetEnv()) })
	return p
}

// isShell says that a command line is the shell's already.
func isShell(argv []string) bool {
	return len(argv) == 3 && argv[0] == "/bin/sh" && argv[1] == "-c"
}

func shorten(text string) string {
	const shown = 100
	if len(text) <= shown {
		return text
	}
	return strings.ToValidUTF8(text[:shown], "") + "…"
}

// lookUp finds a program's executable. One that this worker lacks another may
// have.
func lookUp(argv []string) (string, error) {
	if len(argv) == 0 {
		return "", processor.Fatal("the command is empty")
	}
	path, err := exec.LookPath(argv[0])
	if err != nil {
		return "", lookUpFailure(argv[0], err)
	}
	return path, nil
}

// Run runs the program over one batch. When it returns, the program and all that
// it started have ended.
func (p *program) Run(ctx context.Context, a *processor.Attempt, in processor.Input, out processor.Output) error {
	input, err := p.openInput(ctx, a, in)
	if err != nil {
		return err
	}
	defer input.close()
	r := newReport(a)
	proc, err := p.start(a, in, input.file, r)
	if err != nil {
		return err
	}
	stop := context.AfterFunc(ctx, proc.kill)
	defer stop()
	return p.run(ctx, proc, input, out)
}

// run feeds a process, takes what it writes, and says how it ended.
func (p *program) run(ctx context.Context, proc *process, input *input, out processor.Output) error {
	fed := make(chan error, 1)
	go func() { fed <- proc.feed(input) }()
	exited := make(chan struct{})
	go func() { defer close(exited); proc.wait(); input.ended() }()
	outErr := chain.Caught(func() error { return p.take(proc, out) })
	enough := errors.Is(outErr, processor.ErrEnough)
	if enough {
		proc.stdout.Close() // as in a shell: its next write gets SIGPIPE, and its exit status is ignored
	} else if outErr != nil {
		proc.kill() // nobody reads it any more
	}
	<-exited
	inErr := <-fed
	proc.finish()
	switch {
	case ctx.Err() != nil:
		return p.stopped(ctx, proc)
	case inErr != nil:
		return inErr
	case enough, outErr != nil && !proc.died():
		return outErr
	}
	if err := p.judge(proc); err != nil {
		return err
	}
	return outErr
}

// stopped is the error of a process that ended with its context. Beside the
// cause it holds what the program had to say.
func (p *program) stopped(ctx context.Context, proc *process) error {
	f := processor.Fail(pb.OutcomeClass_OUTCOME_CLASS_CANCELLED, "%s was stopped", p.name)
	f.Detail.Detail = proc.report.end()
	return errors.Join(context.Cause(ctx), f)
}

// judge makes a failure of how a process ended; nil when that means success.
func (p *program) judge(proc *process) error {
	code := proc.state.ExitCode()
	if code >= 0 && p.succeeded(code) {
		return nil
	}
	if proc.lacksMemory {
		f := processor.Fail(pb.OutcomeClass_OUTCOME_CLASS_KILLED_MEMORY,
			"%s was killed: it needs more memory than one slot has (raise --max-memory, or lower --slots)", p.name)
		f.Detail.Detail = proc.report.end()
		return f
	}
	if signal, ok := proc.signal(); ok {
		f := processor.Fail(pb.OutcomeClass_OUTCOME_CLASS_KILLED_SIGNAL,
			"%s was killed by %s", p.name, signal)
		f.Detail.Signal, f.Detail.Detail = signal, proc.report.end()
		return f
	}
	if code == 127 && envCarriageReturn.MatchString(proc.report.end()) {
		return processor.Unable("%s can't be run: %s", p.name, carriageReturn)
	}
	class, hint := pb.OutcomeClass_OUTCOME_CLASS_RETRYABLE, ""
	if p.step.GetOptions().GetShell() {
		class, hint = lacking(code)
	}
	if proc.lacksProcesses {
		hint += fmt.Sprintf(" after reaching its limit of %d processes", box.MaxProcesses)
	}
	f := processor.Fail(class, "%s exited with status %d%s%s", p.name, code, hint, lastLine(proc.report.end()))
	f.Detail.ExitStatus, f.Detail.Detail = int32(code), proc.report.end()
	return f
}

// lacking is what a shell's status says of the programs that it was to run: those
// that this worker lacks another may have.
func lacking(code int) (class pb.OutcomeClass, hint string) {
	switch code {
	case 126:
		return pb.OutcomeClass_OUTCOME_CLASS_UNABLE, ": a program in it can't be run"
	case 127:
		return pb.OutcomeClass_OUTCOME_CLASS_UNABLE, ": a program in it was not found"
	}
	return pb.OutcomeClass_OUTCOME_CLASS_RETRYABLE, ""
}

func (p *program) succeeded(code int) bool {
	ok := p.step.GetOptions().GetOkExit()
	if len(ok) == 0 {
		return code == 0
	}
	for _, c := range ok {
		if int(c) == code {
			return true
		}
	}
	return false
}

// lastLine quotes the end of what a program wrote to its standard error.
func lastLine(text string) string {
	text = strings.TrimSpace(text)
	if text == "" {
		return ""
	}
	return ": " + shorten(text[strings.LastIndexByte(text, '\n')+1:])
}

// Close lets go of what the step held.
func (p *program) Close() error {
	if p.guard != nil {
		p.guard()
	}
	return nil
}

// start starts a process. Its standard input is file, or a pipe when that is
// nil.
func (p *program) start(a *processor.Attempt, in processor.Input, file stdin, r *report) (*process, error) {
	path, folder, err := p.place(a)
	if err != nil {
		return nil, err
	}
	p.guarded.Do(func() { p.guard = holdGuard() })
	cell, err := p.box.Cell(a.MemoryBytes)
	if err != nil {
		return nil, err
	}
	mark := newMark()
	command, err := cell.Command(path, folder, p.argv, p.environment(a, in, cell, mark))
	if err != nil {
		return nil, errors.Join(processor.Unable("%s can't be run: %v", p.name, err), cell.Close())
	}
	proc, err := startProcess(cell, command, folder, file, r)
	if err != nil {
		return nil, errors.Join(startFailure(p.name, err), cell.Close())
	}
	proc.mark = mark
	return proc, nil
}

// place is where the program's executable is, and the folder that it runs in; empty for
// the worker's own.
func (p *program) place(a *processor.Attempt) (path, folder string, err error) {
	if a.Programs != nil {
		folder, err = a.Programs()
	}
	if err == nil && folder != "" && isRelative(p.argv) {
		return filepath.Join(folder, p.argv[0]), folder, nil
	}
	if err == nil {
		path, err = p.find()
	}
	return path, folder, err
}

// isRelative says that a program is named by a path from the folder that it runs in.
func isRelative(argv []string) bool {
	return len(argv) > 0 && strings.Contains(argv[0], "/") && !filepath.IsAbs(argv[0])
}
