package python

import (
	"strings"

	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// ClearJobSettings clears the parts of a step that vary with the job around the function, and that its processes don't
// depend on. A job that takes over another job's processes must call ApplyJobSettings.
func ClearJobSettings(step *workpb.PythonStep) {
	step.Json = false
	step.KeepsEmptyColumns = false
	// Directives are comments for the client. For example, only a job with a key has a version.
	for jobspec.HasGeneratedModule(step.GetFunction()) && strings.HasPrefix(step.GetOptions().GetModule(), "# millrace-") {
		_, step.Options.Module, _ = strings.Cut(step.Options.Module, "\n")
	}
}

// ApplyJobSettings makes an idle result of New write its results as the given step specifies. It ignores other processors.
func ApplyJobSettings(idle processor.Step, step *workpb.PythonStep) {
	if f, ok := idle.(*functionStep); ok {
		f.writesJSONLines = step.GetJson()
		f.keepsEmptyColumns = step.GetKeepsEmptyColumns()
	}
}
