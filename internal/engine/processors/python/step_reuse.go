package python

import (
	"strings"

	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Loading a function can take long, for example if it loads a model, so a later job with the same function may take
// over an idle step and its processes. Two steps are interchangeable if they are equal after ClearJobSettings.

// ClearJobSettings clears the parts of a step that vary with the job around the function, and that its processes don't
// depend on. A job that takes over another job's processes must call ApplyJobSettings.
func ClearJobSettings(step *workpb.PythonStep) {
	step.Json = false
	step.KeepsEmptyColumns = false
	// Remove the leading "# millrace-" comments, which only the client reads. They can differ between jobs with the
	// same code: for example, only a job with a key has a version comment.
	for jobspec.HasGeneratedModule(step.GetFunction()) && strings.HasPrefix(step.GetOptions().GetModule(), "# millrace-") {
		_, step.Options.Module, _ = strings.Cut(step.Options.Module, "\n")
	}
}

// ApplyJobSettings makes an idle step that New has created write its results as the given step specifies. It ignores
// other processors.
func ApplyJobSettings(idle processor.Step, step *workpb.PythonStep) {
	if f, ok := idle.(*functionStep); ok {
		f.writesJSONLines = step.GetJson()
		f.keepsEmptyColumns = step.GetKeepsEmptyColumns()
	}
}
