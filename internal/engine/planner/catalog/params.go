package catalog

import (
	"maps"
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/engine/planner/sqlscript"
)

// CheckParams returns a problem for each query that lacks a parameter, and for each unused parameter. It doesn't need
// DuckDB.
func CheckParams(spec *pb.JobSpec) (faults jobspec.Faults) {
	for _, q := range collectQueryFields(spec.GetStages(), "stages", "") {
		if _, err := sqlscript.BindParams(*q.sql, spec.GetParams()); err != nil {
			faults = append(faults, jobspec.Fault{Path: q.jobFilePath, Problem: "is wrong", Meant: err.Error()})
		}
	}
	for _, name := range UnusedParams(spec) {
		faults = append(faults, jobspec.Fault{
			Path: "params." + name, Problem: "is not used",
			Meant: "write $" + name + " outside of quotes, as in 'in/' || $" + name + " || '.csv', or leave it out",
		})
	}
	return faults
}

// UnusedParams returns the sorted names of the parameters that no query uses. It returns none for a job with a program
// or a function, which may read any parameter.
func UnusedParams(spec *pb.JobSpec) []string {
	if len(spec.GetParams()) == 0 || slices.ContainsFunc(jobspec.FlattenedStages(spec), jobspec.RunsUserCode) {
		return nil
	}

	var used []string
	for _, sql := range jobspec.SQLQueryFields(spec) {
		used = append(used, sqlscript.ParamNames(*sql)...)
	}
	isUsed := func(name string) bool { return slices.Contains(used, sqlname.FoldCase(name)) }
	return slices.DeleteFunc(slices.Sorted(maps.Keys(spec.GetParams())), isUsed)
}
