package jobflags

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"slices"
	"strconv"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/sqlsecret"
	"github.com/millrace/millrace/internal/engine/planner/catalog"
	"github.com/millrace/millrace/internal/engine/processors/python/pyimports"
	"github.com/millrace/millrace/internal/engine/source"
)

// CheckJobOrQuery validates a job file, a query file or a query, and returns the problems that can be detected without
// the data or a worker. It returns an error if the file can't be read. The flags come from AddParamFlag.
func (f *Flags) CheckJobOrQuery(arg string) (jobspec.Faults, error) {
	if IsQueryTextOrFile(arg) {
		q, err := readQuery(arg)
		if err != nil {
			return nil, err
		}
		spec := newQuerySpec([]string{"any.csv"}, q.Text) // a placeholder: the real input is given when the query runs
		return Queries{q}.annotateErrorPositions(append(jobspec.Check(spec), f.applyAndCheckLocally(spec)...)), nil
	}

	_, err := readJobFile(arg, f.applyAndCheckLocally)
	if faults, ok := errors.AsType[jobspec.Faults](err); ok {
		return faults, nil
	}
	return nil, err
}

// newQuerySpec returns a job that runs a query over files.
func newQuerySpec(files []string, query string) *pb.JobSpec {
	return &pb.JobSpec{Source: &pb.Source{Files: files}, Stages: []*pb.Stage{{Processor: &pb.Stage_Sql{Sql: query}}}}
}

// applyAndCheckLocally applies the flags to spec, and returns the problems that jobspec.Check can't see because they
// depend on local files or on the engine.
func (f *Flags) applyAndCheckLocally(spec *pb.JobSpec) jobspec.Faults {
	// One --param serves all files of a command, so a file need not use it.
	editAndPruneParams(spec, func() { f.applyToSpec(spec) })

	faults := append(checkTimeZone(spec.GetTimeZone()), checkEncoding("source", spec.GetSource())...)
	for name, options := range spec.GetTableOptions() {
		faults = append(faults, checkEncoding("table_options."+name, options)...)
	}
	return slices.Concat(faults, checkPythonModules("stages", spec.GetStages()),
		jobspec.CheckShellOperators("stages", spec.GetStages()), checkQueries(spec))
}

// checkQueries returns the problems in a job's queries. If the last query is wrapped in a COPY statement, it checks
// that statement too.
func checkQueries(spec *pb.JobSpec) (faults jobspec.Faults) {
	faults = sqlsecret.Check(spec)
	if len(faults) == 0 { // the other checks quote the query, which must contain no secret
		faults = catalog.CheckParams(spec)
	}
	if len(faults) > 0 {
		return faults
	}

	job := &Job{Spec: proto.CloneOf(spec)}
	if err := convertCopyToOutput(job); err != nil {
		last := len(spec.GetStages()) - 1
		faults = jobspec.Faults{{Path: fmt.Sprintf("stages[%d].sql", last), Problem: "is wrong", Meant: err.Error()}}
		// The query could not be extracted from the COPY statement, so skip the remaining checks.
		if job.Spec.Stages[last].GetSql() == spec.Stages[last].GetSql() {
			return faults
		}
	}
	return append(faults, catalog.CheckQueries(context.Background(), job.Spec)...)
}

func checkEncoding(fieldPath string, s *pb.Source) jobspec.Faults {
	if _, err := source.LookupEncoding(s.GetEncoding()); err == nil {
		return nil
	}
	return jobspec.Faults{{Path: fieldPath + ".encoding", Problem: "is " + strconv.Quote(s.GetEncoding()), Meant: "a known encoding, such as latin-1 or utf-16"}}
}

// checkPythonModules reports each Python stage whose file can't be read or lacks the function. stagesPath is the path
// of the JobSpec field that holds these stages.
func checkPythonModules(stagesPath string, stages []*pb.Stage) (faults jobspec.Faults) {
	for i, stage := range stages {
		at := fmt.Sprintf("%s[%d]", stagesPath, i)
		faults = append(faults, checkPythonModules(at+".repeat.stages", stage.GetRepeat().GetStages())...)

		path, function, ok := jobspec.ParsePythonReference(stage.GetPython())
		if !ok || stage.GetPythonOptions().GetModule() != "" {
			continue
		}
		text, err := readSourceFile(findPythonModuleFile(path))
		if failed, ok := errors.AsType[*fs.PathError](err); ok {
			faults = append(faults, jobspec.Fault{Path: at + ".python", Problem: "names the file " + path, Meant: failed.Err.Error()})
		} else if !pyimports.ParseModule(text).MayDefine(function) {
			faults = append(faults, jobspec.Fault{Path: at + ".python", Problem: "names the function " + function, Meant: path + " doesn't define it"})
		}
	}
	return faults
}
