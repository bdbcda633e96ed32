package runner

import (
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
)

// A directive such as "# millrace-attach:" counts only at the start of a generated module. A comment in a user's
// file must not cause another file to be uploaded.
func TestDirectives_CountOnlyAtStartOfGeneratedModule(t *testing.T) {
	for _, c := range []struct{ function, module, want string }{
		{"<script>:f", "# millrace-version: 1\n# millrace-attach: /a b\nf = 1", "/a b"},
		{"<script>:f", "f = 1\n# millrace-attach: /a\n", ""},
		{"script.py:f", "# millrace-attach: /a\n", ""},
	} {
		stage := &pb.Stage{Processor: &pb.Stage_Python{Python: c.function}, PythonOptions: &pb.PythonOptions{Module: c.module}}
		if got := jobspec.ModuleDirectiveValue(stage, "attach"); got != c.want {
			t.Errorf("%+v: got %q", c, got)
		}
	}
}
