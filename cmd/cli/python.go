package cli

import (
	"io"
	"os"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
)

// python adds what says how Python functions are called.
func (f *jobFlags) python() {
	f.boolean("python-batches", "call the function once per batch, with a pyarrow.Table",
		func(s *pb.JobSpec, v bool) { pythonOptions(s, func(o *pb.PythonOptions) { o.Batches = v }) })
	f.text("python-interpreter", "", "program", "the Python to run (default: the active virtual environment, or python3)",
		func(s *pb.JobSpec, v string) { pythonOptions(s, func(o *pb.PythonOptions) { o.Interpreter = v }) })
}

// pythonOptions changes the options of every Python function in the job.
func pythonOptions(spec *pb.JobSpec, change func(*pb.PythonOptions)) {
	for _, stage := range stagesOf(spec, isPython) {
		change(optionsOfPython(stage))
	}
}

// optionsOfPython are a stage's, made when they are not there.
func optionsOfPython(stage *pb.Stage) *pb.PythonOptions {
	if stage.PythonOptions == nil {
		stage.PythonOptions = &pb.PythonOptions{}
	}
	return stage.PythonOptions
}

// takeModules puts the text of modules into the job: workers may not see the files.
func takeModules(spec *pb.JobSpec) error {
	for _, stage := range api.Stages(spec) {
		path, _, ok := api.SplitPython(stage.GetPython())
		if !ok || stage.GetPythonOptions().GetModule() != "" {
			continue // a fault that the check of the job tells, or no file
		}
		text, err := readModule(path)
		if err != nil {
			return usage("the Python function %s: %w", stage.GetPython(), err)
		}
		optionsOfPython(stage).Module = text
	}
	return nil
}

// readModule reads a module, and a little of what is too long for one: the check
// of the job says so.
func readModule(path string) (string, error) {
	file, err := os.Open(path)
	if err != nil {
		return "", err
	}
	defer file.Close()
	text, err := io.ReadAll(io.LimitReader(file, api.MaxInlineBytes+1))
	return string(text), err
}
