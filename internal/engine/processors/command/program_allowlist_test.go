package command

import (
	"errors"
	"slices"
	"strings"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/command/sandbox"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

func TestAllowlist_ChecksProgramAndEnvironment(t *testing.T) {
	some := Allowlist{"sort", "/opt/tool", "./here"}
	for _, c := range []struct {
		allowed Allowlist
		argv    string
		shell   bool
		env     string
		refused string // a part of the error message; empty if the step is allowed
	}{
		{some, "sort -u", false, "", ""},
		{some, "sort", false, "LC_ALL", ""},
		{some, "sort", false, "PYTHONHASHSEED", ""},
		{some, "/opt/tool", false, "", ""},
		{some, "./here", false, "", ""},
		{some, "/usr/bin/sort", false, "", "allows sort, /opt/tool, ./here"},
		{some, "tool", false, "", `"tool"`},
		{some, "/opt/../opt/tool", false, "", "/opt/../opt/tool"},
		{some, "sort", true, "", "/bin/sh"},
		{some, "*", false, "", `"*"`},
		{some, "", false, "", `""`},
		{some, "sort", false, "LD_PRELOAD", "LD_PRELOAD"},
		{some, "sort", false, "PATH", "PATH"},
		{some, "sort", false, "TAR_OPTIONS", "--allow-env TAR_OPTIONS"},
		{some, "sort", false, "HOME", "HOME"},
		{some, "sort", false, "OMP_STACKSIZE", ""}, // the operator allows this variable
		{Allowlist{"/bin/sh"}, "sort", true, "", ""},
		{Allowlist{"/bin/sh"}, "sort", true, "BASH_ENV", "BASH_ENV"},
		{nil, "true", false, "", "allows none"},
		{Allowlist{AnyProgram}, "anything", true, "LD_PRELOAD", ""},
	} {
		step := &workpb.CommandStep{Argv: strings.Fields(c.argv), Options: &pb.CommandOptions{}}
		if c.shell {
			step.Options.Shell = pb.Shell_SHELL_SH
		}
		if c.env != "" {
			step.Options.Env = map[string]string{c.env: "x"}
		}
		err := c.allowed.CheckStep(step, false, &sandbox.Isolator{Config: sandbox.Config{AllowedEnv: sandbox.EnvPatterns{"*", "OMP_*"}}})
		var failure *processor.Failure
		switch {
		case c.refused == "" && err != nil:
			t.Errorf("%v %q: %v", c.allowed, c.argv, err)
		case c.refused != "" && (!errors.As(err, &failure) || failure.Class != pb.OutcomeClass_OUTCOME_CLASS_INELIGIBLE || !strings.Contains(err.Error(), c.refused)):
			t.Errorf("%v %q: %v, want %q", c.allowed, c.argv, err, c.refused)
		}
	}
}

func TestAllowlist_UploadsRequireWildcard(t *testing.T) {
	step := &workpb.CommandStep{Argv: []string{"./clean.sh"}}
	// The worker allows its own ./clean.sh, but must refuse an uploaded program of the same name.
	err := Allowlist{"./clean.sh"}.CheckStep(step, true, &sandbox.Isolator{})
	var failure *processor.Failure
	if !errors.As(err, &failure) || failure.Class != pb.OutcomeClass_OUTCOME_CLASS_INELIGIBLE {
		t.Error(err)
	}
	if err := (Allowlist{AnyProgram}).CheckStep(step, true, &sandbox.Isolator{}); err != nil {
		t.Error(err)
	}
}

func TestAllowlist_ListsProcessorNames(t *testing.T) {
	if got := (Allowlist{"b", "a", "b"}).ProcessorNames(); !slices.Equal(got, []string{"command:a", "command:b"}) {
		t.Error(got)
	}
	if got := (Allowlist{"b", AnyProgram}).ProcessorNames(); !slices.Equal(got, []string{"command:*"}) {
		t.Error(got)
	}
}

func TestAllowlist_FindsProgramsThatRunOthers(t *testing.T) {
	if got := (Allowlist{"wc", "/usr/bin/sort", "python3.12", "jq"}).ProgramsThatRunOthers(); !slices.Equal(got, []string{"/usr/bin/sort", "python3.12"}) {
		t.Errorf("got %q", got)
	}
	if got := (Allowlist{"sh", AnyProgram}).ProgramsThatRunOthers(); len(got) > 0 {
		t.Errorf("with every program allowed: %q", got)
	}
}

func TestAllowlist_AddsShellAliases(t *testing.T) {
	t.Setenv("PATH", "/bin")
	for name, want := range map[string]bool{"sh": true, "cat": false, "/missing/sh": false} {
		if got := (Allowlist{name}).WithShellAliases(); got.Allows("/bin/sh") != want {
			t.Errorf("%s allows %q", name, got)
		}
	}
}
