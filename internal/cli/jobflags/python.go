package jobflags

import (
	"fmt"
	"io"
	"os"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
)

// embedModules copies the source code of each Python stage into the job, because workers may not
// have the file.
func embedModules(spec *pb.JobSpec) error {
	for _, stage := range api.Stages(spec) {
		path, _, ok := api.SplitPython(stage.GetPython())
		// Skip the stage if it names no Python file or already has the source code. If the function's name
		// is malformed, api.Check reports that later.
		if !ok || stage.GetPythonOptions().GetModule() != "" {
			continue
		}
		text, err := readText(path)
		if err != nil {
			return fmt.Errorf("the Python function %s: %w", stage.GetPython(), err)
		}
		setField(stage.ProtoReflect(), "python_options.module", text)
	}
	return nil
}

// readText reads a Python file or a query file. It stops one byte after the size limit, so that
// api.Check can report a file that is too large.
func readText(path string) (string, error) {
	file, err := os.Open(path)
	if err != nil {
		return "", err
	}
	defer file.Close()
	text, err := io.ReadAll(io.LimitReader(file, api.MaxInlineBytes+1))
	return string(text), err
}
