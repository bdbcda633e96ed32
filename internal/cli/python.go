package cli

import (
	"io"
	"os"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
)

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
		setField(stage.ProtoReflect(), "python_options.module", text)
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
