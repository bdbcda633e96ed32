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
	"github.com/millrace/millrace/internal/engine/processors/python/outline"
	"github.com/millrace/millrace/internal/engine/source"
)

// Check returns the faults of a job file, a query file or a query. It finds only faults that can be detected
// without the data or a worker. It returns an error if the file can't be read. The flags come from AddParams.
func (f *Flags) Check(arg string) (jobspec.Faults, error) {
	if IsSQL(arg) {
		q, err := readQuery(arg)
		if err != nil {
			return nil, err
		}
		spec := queryOver([]string{"any.csv"}, q.Text) // a placeholder: the real input is given when the query runs
		return Queries{q}.placed(append(jobspec.Check(spec), f.localFaults(spec)...)), nil
	}
	_, err := readJob(arg, f.localFaults)
	if faults, ok := errors.AsType[jobspec.Faults](err); ok {
		return faults, nil
	}
	return nil, err
}

// queryOver returns a job that runs a query over files.
func queryOver(files []string, query string) *pb.JobSpec {
	return &pb.JobSpec{Source: &pb.Source{Files: files}, Stages: []*pb.Stage{{Processor: &pb.Stage_Sql{Sql: query}}}}
}

// localFaults returns the faults that jobspec.Check can't see, because they depend on files or on the engine.
func (f *Flags) localFaults(spec *pb.JobSpec) jobspec.Faults {
	// One --param serves all files of a command, so a file need not use it.
	withoutNewlyUnused(spec, func() { f.apply(spec) })
	faults := append(checkTimeZone(spec.GetTimeZone()), checkEncoding("source", spec.GetSource())...)
	for name, options := range spec.GetTableOptions() {
		faults = append(faults, checkEncoding("table_options."+name, options)...)
	}
	return slices.Concat(faults, checkModules("stages", spec.GetStages()), jobspec.CheckOperators("stages", spec.GetStages()), checkQueries(spec))
}

// checkQueries returns the faults in a job's queries. If the last query is wrapped in a COPY statement, it checks
// that statement too.
func checkQueries(spec *pb.JobSpec) (faults jobspec.Faults) {
	faults = sqlsecret.Check(spec)
	if len(faults) == 0 {
		faults = catalog.CheckParams(spec)
	}
	if len(faults) > 0 {
		return faults
	}
	job := &Job{Spec: proto.CloneOf(spec)}
	if err := takeCopy(job); err != nil {
		last := len(spec.GetStages()) - 1
		faults = jobspec.Faults{{Path: fmt.Sprintf("stages[%d].sql", last), Problem: "is wrong", Meant: err.Error()}}
		// The query could not be extracted from the COPY statement, so skip the remaining checks.
		if job.Spec.Stages[last].GetSql() == spec.Stages[last].GetSql() {
			return faults
		}
	}
	return append(faults, catalog.Check(context.Background(), job.Spec)...)
}

func checkEncoding(at string, s *pb.Source) jobspec.Faults {
	if _, err := source.EncodingOf(s.GetEncoding()); err == nil {
		return nil
	}
	return jobspec.Faults{{Path: at + ".encoding", Problem: "is " + strconv.Quote(s.GetEncoding()), Meant: "a known encoding, such as latin-1 or utf-16"}}
}

// checkModules returns a fault for each Python stage whose file can't be read or lacks the function. The first
// argument is the path of the JobSpec field that holds these stages.
func checkModules(list string, stages []*pb.Stage) (faults jobspec.Faults) {
	for i, stage := range stages {
		at := fmt.Sprintf("%s[%d]", list, i)
		faults = append(faults, checkModules(at+".repeat.stages", stage.GetRepeat().GetStages())...)
		path, function, ok := jobspec.SplitPython(stage.GetPython())
		if !ok || stage.GetPythonOptions().GetModule() != "" {
			continue
		}
		text, err := readText(moduleFile(path))
		if failed, ok := errors.AsType[*fs.PathError](err); ok {
			faults = append(faults, jobspec.Fault{Path: at + ".python", Problem: "names the file " + path, Meant: failed.Err.Error()})
		} else if !outline.Of(text).MayDefine(function) {
			faults = append(faults, jobspec.Fault{Path: at + ".python", Problem: "names the function " + function, Meant: path + " doesn't define it"})
		}
	}
	return faults
}
