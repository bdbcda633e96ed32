package jobflags

import (
	"fmt"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/jobspec"
	"github.com/millrace/millrace/internal/location"
)

// embedModules copies the source code of each Python stage into the job, because workers may not
// have the file.
func embedModules(spec *pb.JobSpec) error {
	for _, stage := range jobspec.Stages(spec) {
		path, _, ok := jobspec.SplitPython(stage.GetPython())
		// Skip the stage if it names no Python file or already has the source code. If the function's name
		// is malformed, jobspec.Check reports that later.
		if !ok || stage.GetPythonOptions().GetModule() != "" {
			continue
		}
		if location.IsURL(path) { // its imports would be missing
			return fmt.Errorf("the Python file %s must be local: download it", location.Redacted(path))
		}
		text, err := readText(path)
		if err != nil {
			return fmt.Errorf("the Python function %s: %w", stage.GetPython(), err)
		}
		setField(stage.ProtoReflect(), "python_options.module", text)
	}
	return nil
}

// readText reads a Python file or a query file.
func readText(path string) (string, error) {
	text, err := readFile(path, jobspec.MaxInlineBytes)
	return string(text), err
}
