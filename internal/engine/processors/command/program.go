package command

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"golang.org/x/sys/unix"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/mask"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/chain"
	"github.com/millrace/millrace/internal/engine/processors/command/box"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// program runs one process for each batch.
type program struct {
	step    *workpb.CommandStep
	box     *box.Box
	secrets mask.Secrets // inherited credentials to mask in the output; only this worker knows them
	name    string       // the name in messages, such as: the command "wc -w"
	argv    []string
	find    func() (string, error) // the path of its executable, looked up once
	base    func() []string        // the part of the environment that all batches share
	guarded sync.Once              // ensures that holdGuard is called only once
	guard   func()                 // releases the guard

	hasCursor bool // each process gets a cursor file; set for a Pool
}

func newProgram(step *workpb.CommandStep, in *box.Box) *program {
	p := namedProgram(step)
	p.box = in
	p.secrets = mask.Inherited(in.Environ())
	p.find = sync.OnceValues(func() (string, error) { return lookUp(p.argv) })
	p.base = sync.OnceValue(func() []string { return inherited(in, step.GetOptions().GetEnv()) })
	return p
}

// namedProgram returns a program with only its arguments and its name set. It can't be started.
func namedProgram(step *workpb.CommandStep) *program {
	p := &program{step: step, argv: argvOf(step)}
	line := strings.Join(p.argv, " ")
	if jobspec.HasShell(step.GetOptions()) && len(p.argv) > 0 {
		line = p.argv[len(p.argv)-1]
	}
	p.name = note.CommandLabel + strconv.Quote(shorten(line))
	return p
}

// argvOf returns a step's program and arguments. With a shell, the step's last argument is the script.
func argvOf(step *workpb.CommandStep) []string {
	argv := step.GetArgv()
	if jobspec.HasShell(step.GetOptions()) && len(argv) > 0 {
		argv, _ = jobspec.CommandArgv(argv[len(argv)-1], step.GetOptions())
	}
	return argv
}

func shorten(text string) string {
	const shown = 100
	if len(text) <= shown {
		return text
	}
	return strings.ToValidUTF8(text[:shown], "") + "…"
}

// Run runs the program over one batch. It returns after the program and its children have ended.
func (p *program) Run(ctx context.Context, a *processor.Attempt, in processor.Input, out processor.Output) error {
	if p.step.GetReadsStdin() {
		return p.runWithStdin(ctx, a, in, out)
	}
	return p.runBatch(ctx, a, in, out, launch{argv: p.argv})
}

func (p *program) runBatch(ctx context.Context, a *processor.Attempt, in processor.Input, out processor.Output, l launch) error {
	if err := permit(ctx, a); err != nil {
		return err
	}
	input, err := p.openInput(ctx, a, in)
	defer input.close()
	if err != nil {
		return err
	}
	l.stdin, l.mark = input.file, newMark()
	proc, err := p.startWith(a, in, l)
	if err != nil {
		return err
	}
	stop := context.AfterFunc(ctx, proc.kill)
	defer stop()
	return p.run(ctx, proc, input, textOutput{out, p.textOf(fileTags(in), recordFinder(ctx, in), out)})
}

// permit waits until the job's rate allows one more invocation.
func permit(ctx context.Context, a *processor.Attempt) error {
	if a.Permit == nil || ctx.Err() != nil {
		return context.Cause(ctx)
	}
	return a.Permit(ctx)
}

// run feeds the input to a process, copies its output to out, and waits for it to end.
func (p *program) run(ctx context.Context, proc *process, input *input, out processor.Output) error {
	fed := make(chan error, 1)
	go func() { fed <- proc.feed(input) }()
	exited := make(chan struct{})
	go func() {
		defer close(exited)
		p.awaitInvocation(proc)
		p.endDetached(proc.report.current(), proc.mark, proc.pid)
		input.ended()
	}()
	outErr := chain.Caught(func() error { return p.take(proc, out) })
	enough := errors.Is(outErr, processor.ErrEnough)
	if enough {
		// The next step needs no more input, so close the program's output. As in a shell pipeline, the program
		// gets SIGPIPE on its next write, and its exit status is ignored.
		proc.stdout.Close()
	} else if outErr != nil {
		proc.kill() // stop the program, because nothing reads its output any more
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
	if err := p.judge(ctx, proc); err != nil {
		return asFailedInvocation(err)
	}
	p.notePipeline(proc)
	return outErr
}

// quotedText matches the places in a shell script where a | doesn't mean a pipe: quoted text, escaped characters,
// and the operator ||.
var quotedText = regexp.MustCompile(`(?s)\\.|'[^']*'|"(\\.|[^"\\])*"|\|\|`)

// notePipeline warns the user if a shell pipeline succeeded but wrote to standard error. /bin/sh reports only the
// status of a pipeline's last program, so such text is the only sign that an earlier program may have failed.
func (p *program) notePipeline(proc *process) {
	a := proc.report.current()
	if p.step.GetOptions().GetShell() != pb.Shell_SHELL_SH || a.Note == nil || proc.report.end() == "" {
		return
	}
	script := quotedText.ReplaceAllString(p.argv[len(p.argv)-1], "")
	if strings.Contains(script, "|") && !strings.Contains(script, "pipefail") {
		a.Note(note.PipelineStatus.New("program", p.name))
	}
}

// asFailedInvocation marks a process's failure as a failed invocation.
func asFailedInvocation(err error) error {
	if failure, ok := errors.AsType[*processor.Failure](err); ok {
		failure.Detail.FailedInvocation = true
	}
	return err
}

// take copies a program's standard output to out. It copies the bytes unchanged, or decodes them to records if the
// program writes an Arrow stream.
func (p *program) take(proc *process, out processor.Output) error {
	if p.step.GetOptions().GetOutputFormat() != pb.Format_FORMAT_ARROW {
		return proc.copyOut(out)
	}
	enlarge(proc.stdout.File)
	if err := CopyArrow(proc.stdout, out); err != nil && err != errNoStream {
		return p.explainArrow(err)
	}
	return p.explainArrow(proc.copyOut(format.AfterStream{}))
}

// stopped returns the reason why the context ended, together with the last part of the program's standard error.
func (p *program) stopped(ctx context.Context, proc *process) error {
	return errors.Join(context.Cause(ctx), proc.failure(pb.OutcomeClass_OUTCOME_CLASS_CANCELLED, "%s was stopped", p.name))
}

// succeeded reports whether a process has exited with a status that the step accepts.
func (p *program) succeeded(proc *process) bool {
	code := proc.status.ExitStatus()
	ok := p.step.GetOptions().GetOkExit()
	if code < 0 || proc.wantsTerminal || proc.unfinished != "" {
		return false
	}
	return code == 0 && len(ok) == 0 || slices.Contains(ok, uint32(code))
}

// judge is like exitFailure, but first checks whether the worker is shutting down, which may have caused the exit.
// In that case it cancels the attempt instead of blaming the program.
func (p *program) judge(ctx context.Context, proc *process) error {
	err := p.exitFailure(proc)
	failure, _ := errors.AsType[*processor.Failure](err)
	return cmp.Or(proc.checkShutdown(ctx, failure), err)
}

// checkShutdown calls Shutdown.Check for a process that has ended. The failure is nil if the process succeeded. A
// success is accepted even while the worker is shutting down, unless the program got the shutdown signal too. In
// that case it may have trapped the signal and exited with 0, leaving its output incomplete.
func (p *process) checkShutdown(ctx context.Context, failure *processor.Failure) error {
	shutdown := p.report.current().Shutdown
	ran := time.Since(p.began)
	switch {
	case guardWasSignalled():
		return shutdown.Check(ctx, &pb.Failure{Signal: "SIGTERM"}, ran)
	case failure != nil:
		return shutdown.Check(ctx, failure.Detail, ran)
	}
	return nil
}

// exitFailure returns the failure that a process ended with; nil for success.
func (p *program) exitFailure(proc *process) error {
	if p.succeeded(proc) {
		return nil
	}
	f := p.failureOf(proc)
	f.Detail.Message += diskAdvice(proc.report.current(), proc.report.end())
	return f
}

// diskAdvice returns the end of a failed invocation's message if a full temporary folder may be the cause, and "" otherwise.
func diskAdvice(a *processor.Attempt, stderr string) string {
	if a.CheckDisk == nil {
		return ""
	}
	return a.CheckDisk(stderr)
}

// failureOf describes the end of a process that has failed.
func (p *program) failureOf(proc *process) *processor.Failure {
	if proc.wantsTerminal {
		return proc.failure(pb.OutcomeClass_OUTCOME_CLASS_RETRYABLE, "%s waits for the terminal, which programs can't use: "+
			"give it the answer by an option or a file, or log in first, as with ssh-add or sudo -v", p.name)
	}
	if proc.unfinished != "" {
		return proc.failure(pb.OutcomeClass_OUTCOME_CLASS_RETRYABLE, "%s left a child running (%s), so {out} may be incomplete: "+
			"end the script with wait, or kill the child", p.name, proc.unfinished)
	}
	memoryCause := fmt.Sprintf("because it %s (%s)", note.MemoryLabel, cmp.Or(proc.report.current().MemoryRemedy, "raise --max-memory"))
	if proc.lacksMemory {
		return proc.failure(pb.OutcomeClass_OUTCOME_CLASS_KILLED_MEMORY, "%s was killed %s", p.name, memoryCause)
	}
	// The kernel's OOM killer sends SIGKILL, which a shell reports as status 137.
	hint := ""
	if proc.signal() == unix.SIGKILL || proc.status.ExitStatus() == 128+int(unix.SIGKILL) {
		hint = ", probably " + memoryCause
	}
	if signal := proc.signal(); signal != 0 {
		name := cmp.Or(unix.SignalName(signal), fmt.Sprintf("signal %d", signal))
		f := proc.failure(pb.OutcomeClass_OUTCOME_CLASS_KILLED_SIGNAL, "%s was killed by %s%s", p.name, name, hint)
		f.Detail.Signal = name
		return f
	}
	code := proc.status.ExitStatus()
	if code == 127 && envCarriageReturn.MatchString(proc.report.end()) {
		return processor.Ineligible("%s can't be run: %s", p.name, carriageReturn)
	}
	class := pb.OutcomeClass_OUTCOME_CLASS_RETRYABLE
	if problem, known := shellStatuses[code]; known && jobspec.HasShell(p.step.GetOptions()) {
		class = pb.OutcomeClass_OUTCOME_CLASS_INELIGIBLE
		hint = problem
	}
	if proc.lacksProcesses {
		hint += fmt.Sprintf(" after reaching its limit of %d processes", box.MaxProcesses)
	}
	cause := note.ProgramExited.New("program", p.name, "status", strconv.Itoa(code))
	f := proc.failure(class, "%s%s%s", cause.GetText(), hint, lastLine(proc.report.end()))
	f.Detail.ExitStatus = int32(code)
	f.Detail.Notes = []*pb.Note{cause}
	return f
}

// shellStatuses maps the exit statuses of a shell that can't start a program to a hint for the error message.
// After such a status, the batch may still succeed on another worker.
var shellStatuses = map[int]string{126: ": a program in it can't be run", 127: ": a program in it was not found"}

// lastLine returns the last line of a program's standard error, shortened and prefixed with ": ", for appending to
// an error message.
func lastLine(text string) string {
	text = strings.TrimSpace(text)
	if text == "" {
		return ""
	}
	return ": " + shorten(text[strings.LastIndexByte(text, '\n')+1:])
}

// Close releases the step's hold on the guard process (see holdGuard).
func (p *program) Close() error {
	if p.guard != nil {
		p.guard()
	}
	return nil
}

// start starts a process. Its standard input is the given file, or a pipe if the file is nil.
func (p *program) start(a *processor.Attempt, in processor.Input, file *os.File) (*process, error) {
	return p.startWith(a, in, launch{argv: p.argv, stdin: file, mark: newMark()})
}

// launch has the settings that differ between the processes of one program.
type launch struct {
	argv    []string
	stdin   *os.File // the standard input; nil if it should be a pipe
	mark    string
	visible string // a folder that the process can use in its sandbox; may be empty
	// outFolder is the folder that holds {out}. If it is set, the program's result is that file, so its standard
	// output is treated as messages and merged into standard error.
	outFolder string
}

func (p *program) startWith(a *processor.Attempt, in processor.Input, l launch) (*process, error) {
	path, folder, err := p.locate(a)
	if err != nil {
		return nil, err
	}
	moduleRoot, err := p.fetchModules(a)
	if err != nil {
		return nil, err
	}
	p.guarded.Do(func() { p.guard = holdGuard() })
	cell, err := p.box.Cell(a.MemoryBytes)
	if err != nil {
		return nil, err
	}
	cell.Share(l.visible, l.outFolder, moduleRoot)
	env := p.environment(a, in, cell, l.mark)
	if moduleRoot != "" {
		env = append(env, "MILLRACE_MODULE_ROOT="+moduleRoot)
	}
	command, err := cell.Command(path, folder, a.TableFolder, l.argv, env)
	if err != nil {
		return nil, errors.Join(processor.Ineligible("%s can't be run: %v", p.name, err), cell.Close())
	}
	var at *cursor
	if p.hasCursor {
		at = &cursor{}
		if err := at.open(a, command); err != nil {
			command.Close()
			return nil, errors.Join(err, cell.Close())
		}
	}
	proc, err := startProcess(cell, command, folder, l, newReport(a, p.secrets))
	if err != nil {
		at.close()
		return nil, errors.Join(startFailure(p.name, err), cell.Close())
	}
	proc.mark = l.mark
	proc.cursor = at
	return proc, nil
}

// fetchModules returns Attempt.ModuleRoot for a Pool's Python process. Other programs get "", because a worker that
// restricts programs must not let them run uploaded files.
func (p *program) fetchModules(a *processor.Attempt) (string, error) {
	if !p.hasCursor || a.ModuleRoot == nil {
		return "", nil
	}
	return a.ModuleRoot()
}

// locate returns the program's executable and its working directory. An empty directory means the worker's own.
func (p *program) locate(a *processor.Attempt) (path, folder string, err error) {
	if a.Programs != nil {
		if folder, err = a.Programs(); err != nil {
			return "", "", err
		}
	}
	if folder != "" && len(p.argv) > 0 && strings.Contains(p.argv[0], "/") && !filepath.IsAbs(p.argv[0]) {
		return filepath.Join(folder, p.argv[0]), folder, nil
	}
	path, err = p.find()
	return path, folder, err
}
