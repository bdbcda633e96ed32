package jobspec

import (
	"cmp"
	"maps"
	"regexp"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/sqlname"
)

// A parameter (--param) is a named value that queries read as $name, and that programs and Python functions receive as
// an environment variable. Unlike a variable set with --env, it is part of the job's identity.

// paramNamePattern matches the names that both SQL and a shell accept after a dollar sign.
var paramNamePattern = regexp.MustCompile(`^[A-Za-z_]\w*$`)

// checkParams checks the names of a job's parameters. Package catalog checks how the queries use them.
func (c *specChecker) checkParams(spec *pb.JobSpec) {
	names := slices.Sorted(maps.Keys(spec.GetParams()))
	if len(names) > MaxEnvVariables { // the length check reports that
		return
	}

	stages := truncateToMaxStages(FlattenedStages(spec))
	for i, name := range names {
		at := joinFieldPath("params", name)
		caseVariant := slices.IndexFunc(names[:i], func(other string) bool { return sqlname.Equal(other, name) })
		isVariable := func(s *pb.Stage) bool {
			_, has := StageEnv(s)[name]
			return has
		}

		switch {
		case name == "": // checkMap reports that
		case !paramNamePattern.MatchString(name):
			c.addError(at, "is not a valid name", "use letters, digits and _, and no digit first")
		case strings.HasPrefix(name, "MILLRACE_"):
			c.addError(at, "begins like Millrace's own variables", "choose another name")
		case caseVariant >= 0:
			c.addError(at, "differs from "+names[caseVariant]+" only in case, which SQL ignores", "keep one")
		case len(name+"=")+len(spec.GetParams()[name]) >= MaxEnvVariableBytes:
			c.addError(at, "is too long for an environment variable", "put the value into a file, and pass the file's name")
		// A retry may change variables, and must not change a parameter in that way.
		case slices.ContainsFunc(stages, isVariable):
			c.addError(at, "is also set by --env", "keep one; another value of a parameter needs a new job")
		}
	}
}

// StageEnvWithParams returns all variables that a job sets for a stage's program or Python function: the job's
// parameters, and the stage's own variables.
func StageEnvWithParams(spec *pb.JobSpec, stage *pb.Stage) map[string]string {
	all := map[string]string{}
	maps.Copy(all, spec.GetParams())
	maps.Copy(all, StageEnv(stage))
	return all
}

// PythonOptionsWithParams returns a copy of a stage's Python options, with the variables that StageEnvWithParams
// returns.
func PythonOptionsWithParams(spec *pb.JobSpec, stage *pb.Stage) *pb.PythonOptions {
	options := proto.CloneOf(cmp.Or(stage.GetPythonOptions(), &pb.PythonOptions{}))
	options.Env = StageEnvWithParams(spec, stage)
	return options
}
