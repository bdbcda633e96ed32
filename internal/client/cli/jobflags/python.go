package jobflags

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/contract/jobspec"
)

// embedPythonModules copies the source code of each Python stage into the job, because workers may not
// have the file.
func embedPythonModules(spec *pb.JobSpec) error {
	for _, stage := range jobspec.FlattenedStages(spec) {
		path, function, ok := jobspec.ParsePythonReference(stage.GetPython())
		// Skip the stage if it names no Python file or already has the source code. If the function's name
		// is malformed, jobspec.Check reports that later.
		if !ok || stage.GetPythonOptions().GetModule() != "" {
			continue
		}
		// Refuse a remote file, because the modules that it imports would be missing.
		if location.IsURL(path) {
			return fmt.Errorf("the Python file %s must be local: download it", location.Redacted(path))
		}

		path = findPythonModuleFile(path)
		stage.Processor = &pb.Stage_Python{Python: path + ":" + function}
		text, err := readSourceFile(path)
		if err != nil {
			return fmt.Errorf("the Python function %s: %w", stage.GetPython(), err)
		}
		setField(stage.ProtoReflect(), "python_options.module", text)
	}
	return nil
}

// findPythonModuleFile finds the source file of a Python module such as pkg.job, in the working directory or on
// PYTHONPATH. If the argument is not the name of such a module, it is returned unchanged.
func findPythonModuleFile(path string) string {
	files := []string{path}
	for _, folder := range append([]string{"."}, filepath.SplitList(os.Getenv("PYTHONPATH"))...) {
		module := filepath.Join(folder, strings.ReplaceAll(path, ".", "/"))
		files = append(files, module+"/__init__.py", module+".py")
	}

	for _, file := range files {
		if info, err := os.Stat(file); err == nil && !info.IsDir() {
			return file
		}
	}
	return path
}

// readSourceFile reads a Python file or a query file.
func readSourceFile(path string) (string, error) {
	text, err := readPathOrURL(path, jobspec.MaxInlineBytes)
	return string(text), err
}
