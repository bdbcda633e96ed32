// Package python calls Python functions: for each record, or once for each batch.
// How records become Python's values and back, and what becomes of an exception, is
// decided here. The processes that the functions run in, one for each batch that
// runs at the same time, are kept by package command.
//
// A record is a str where the input is lines, and a dict otherwise; the function
// returns one, or None, or yields any number of them. An exception fails the
// attempt; one of a class named BadRecord, whoever defined it, says that the record
// is bad, and leaves it out where the job allows that. A function that is called for
// batches gets a pyarrow.Table, and returns one, a RecordBatch, a DataFrame, or an
// iterable of them.
//
// The results of records become Arrow. Declared columns are checked value by value.
// Otherwise each batch gets the types of its own values, and the step Unite gives all
// batches one schema.
//
// The module goes along as text, and nothing of Millrace is installed in Python.
package python

import (
	"cmp"
	"context"
	_ "embed"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"sync/atomic"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/worker/processor"
	"github.com/millrace/millrace/worker/processor/command"
	"github.com/millrace/millrace/worker/processor/command/box"
)

//go:embed runner.py
var runner string

// Command is the program that a step runs, for who decides whether it may.
func Command(step *pb.PythonStep) *pb.CommandStep {
	interpreter := api.PythonInterpreter(step.GetOptions())
	return &pb.CommandStep{Argv: []string{interpreter, "-c", runner}, Options: &pb.CommandOptions{Warm: true}}
}

// Check refuses what can be known to be wrong before anything runs: a module whose
// text is missing, or has no word of the function.
func Check(step *pb.PythonStep) error {
	path, name, _ := api.SplitPython(step.GetFunction())
	text := step.GetOptions().GetModule()
	if text == "" {
		return fmt.Errorf("the text of %s is missing or empty: the job's client puts it into python_options.module", path)
	}
	first, _, _ := strings.Cut(name, ".")
	const edge = `(?:^|$|[^\pL\pN_])`
	if regexp.MustCompile(edge+regexp.QuoteMeta(first)+edge).MatchString(text) || strings.Contains(text, "import *") {
		return nil
	}
	var known []string
	for _, found := range functions.FindAllStringSubmatch(text, -1) {
		known = append(known, found[1])
	}
	return fmt.Errorf("%s has no function %s: it has %s", path, name, cmp.Or(strings.Join(known, ", "), "none"))
}

// functions finds the functions of a module.
var functions = regexp.MustCompile(`(?m)^def (\w+)`)

// New makes the step that calls a function, in processes that see and use what the box
// gives them.
func New(step *pb.PythonStep, in *box.Box) processor.Step {
	program := Command(step)
	// Newer versions of Python import modules before the runner can clean the path.
	program.Options.Env = map[string]string{"PYTHONSAFEPATH": "1"}
	if step.GetOptions().GetInterpreter() == "" {
		program.Argv[0] = activated(program.Argv[0])
	}
	path, name, _ := api.SplitPython(step.GetFunction())
	f := &function{path: path, name: name, options: step.GetOptions(), columns: step.GetColumns(), asJSON: step.GetJson(), shared: in != nil}
	f.pace.Store(fewRecords)
	f.called = "the Python function " + name + " of " + filepath.Base(path)
	return command.NewWarm(program, f.called, in, func(ctx context.Context, a *processor.Attempt, in processor.Input, out processor.Output) command.Talk {
		return &talk{function: f, ctx: ctx, attempt: a, in: in, out: out}
	})
}

// activated is an interpreter of the virtual environment that is active, or
// the one given.
func activated(interpreter string) string {
	if active := os.Getenv("VIRTUAL_ENV"); active != "" {
		path := filepath.Join(active, "bin", interpreter)
		if _, err := os.Stat(path); err == nil {
			return path
		}
	}
	return interpreter
}

// function is what is called.
type function struct {
	path, name string
	called     string // in messages
	shared     bool   // the worker runs other people's jobs
	options    *pb.PythonOptions
	columns    []*pb.Column // of the results, if the stage declares them
	asJSON     bool         // undeclared results are written as JSON lines
	pace       atomic.Int64 // how many records go into a block
}
