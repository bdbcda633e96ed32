package planner

import (
	"cmp"
	"context"
	"crypto/sha256"
	"fmt"
	"io"
	"maps"
	"path/filepath"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/connector"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file decides whether an appending job repeats a job whose interrupted commit has been finished. The output
// then has the job's rows already. Package sink explains the protocol, in folder_repeat.go.

// skipRepeatedAppend replaces the plan with one that does nothing if the job is such a repetition, and reports whether
// it is. Otherwise it lets a later job recognize this one. The plan must be complete.
func (p *planner) skipRepeatedAppend(ctx context.Context) (bool, error) {
	if p.outputFolder == nil || !sink.IsRepeatableAppend(p.job) {
		return false, nil
	}
	digest := p.appendDigest()
	if digest == "" {
		return false, nil
	}
	p.outputFolder.SetAppendDigest(digest)
	if !p.finishesCommits() || p.deps.IsDryRun {
		return false, nil
	}
	// A retry's plan must fit the batches that the job has finished, unless the job was interrupted before it had a
	// plan. The coordinator offers a file list to a job that has had a plan only if that plan had one.
	hadPlan := !p.job.GetMayUseFileList() || p.job.GetFileList() != nil
	if p.job.GetRetryNumber() > 0 && hadPlan {
		return false, nil
	}

	folder := p.spec.GetSink().GetFiles().GetFolder()
	for _, commit := range p.finishedCommits {
		if commit.AppendDigest == digest && commit.IsIncomplete {
			return false, processor.Fatal("job %s had the same steps and input, and its result is incomplete, so appending again would "+
				"duplicate rows in %s: use millrace retry %[1]s to add the missing rows", commit.Job, folder)
		}
	}
	job, err := p.outputFolder.AdoptCommit(ctx, digest)
	if job == "" {
		return false, err
	}

	n := note.NothingNew.New("where", "to append, because job "+job+" had the same steps and input")
	n.Severity = note.Notice // even --quiet shows it, because a program may depend on something that the digest misses
	p.plan = &workpb.Plan{Notes: append(p.finishedCommitNotes(), n)}
	p.planNoWork()
	return true, nil
}

// appendDigest returns a digest of the job's steps and of the versions of its input files. It returns "" if the job has
// other input, such as a database or records that came through a pipe, because equal records may well be new ones.
func (p *planner) appendDigest() string {
	spec := p.originalSpec()
	// A program that runs for each line may open the file that the line names, and the planner doesn't read the lines.
	runsForEachLine := func(s *pb.Stage) bool { return s.GetCommandOptions().GetEachLine() }
	if len(spec.GetSource().GetRecords()) > 0 || slices.ContainsFunc(jobspec.FlattenedStages(spec), runsForEachLine) {
		return ""
	}

	// Leave out the paths, which run and submit spell differently. The listings below identify the input's files.
	options, output := proto.CloneOf(cmp.Or(spec.GetSource(), &pb.Source{})), proto.CloneOf(spec.GetSink())
	options.Files = nil
	options.Folder = ""
	output.Files.Folder = ""

	steps := proto.CloneOf(&pb.JobSpec{
		Source: options, TableOptions: spec.GetTableOptions(), Stages: spec.GetStages(),
		Params: spec.GetParams(), TimeZone: spec.GetTimeZone(), Batch: spec.GetBatch(), Sink: output,
	})
	clearLimitOptions(steps.ProtoReflect())

	hash := sha256.New()
	fmt.Fprintln(hash, p.plan.GetBuild(), hashProto(steps))
	if !p.writeListedFileVersions(hash, options.GetLists()) {
		return ""
	}
	for _, s := range jobspec.FlattenedStages(spec) {
		if path, _, ok := jobspec.ParsePythonReference(s.GetPython()); ok {
			fmt.Fprintln(hash, p.hashScript(path), p.hashImportedModules(path))
		}
		for _, path := range scriptsInCommand(s.GetCommand()) {
			fmt.Fprintln(hash, p.hashScript(path), p.hashImportedModules(path))
		}
	}
	for _, u := range p.job.GetUploads() {
		if jobspec.IsMemoryUpload(u) && !u.GetProgram() {
			return ""
		}
		fmt.Fprintf(hash, "%q %d %x\n", filepath.Base(u.GetName()), u.GetSizeBytes(), u.GetSha256())
	}

	inputs := []*input{p.source}
	for _, name := range slices.Sorted(maps.Keys(p.tableInputsByName)) {
		inputs = append(inputs, p.tableInputsByName[name])
	}
	isUnopened := func(t *workpb.Table) bool { return p.tableInputsByName[t.GetName()] == nil }
	if slices.ContainsFunc(p.declaredTables, isUnopened) { // a program may read the table
		return ""
	}
	for _, in := range inputs {
		if !writeFileVersions(hash, in) {
			return ""
		}
	}
	return fmt.Sprintf("%.16x", hash.Sum(nil))
}

// clearLimitOptions clears the options that only say when, where and how fast a job runs. It also clears the groups of
// options that contained nothing else.
func clearLimitOptions(m protoreflect.Message) {
	for field, value := range m.Range {
		switch {
		case jobspec.FieldOptionClass(field) == pb.OptionClass_OPTION_CLASS_LIMIT:
			m.Clear(field)
		case field.Message() == nil, field.IsMap() && field.MapValue().Message() == nil:
		case field.IsMap():
			for _, entry := range value.Map().Range {
				clearLimitOptions(entry.Message())
			}
		case field.IsList():
			for i := range value.List().Len() {
				clearLimitOptions(value.List().Get(i).Message())
			}
		default:
			clearLimitOptions(value.Message())
			if proto.Size(value.Message().Interface()) == 0 {
				m.Clear(field)
			}
		}
	}
}

// writeListedFileVersions is like writeFileVersions, for lists of values. It returns false unless each value names a
// regular file. A name such as /dev/stdin doesn't count, because it means another file in each process.
func (p *planner) writeListedFileVersions(to io.Writer, lists []*pb.ValueList) bool {
	for _, list := range lists {
		for _, value := range list.GetValues() {
			path, err := filepath.Abs(value)
			isPerProcess := path == "/dev/stdin" || strings.HasPrefix(path, "/dev/fd/") || strings.HasPrefix(path, "/proc/")
			if err != nil || isPerProcess {
				return false
			}
			info, err := p.deps.DataRoots.Stat(value)
			if err != nil || !info.Mode().IsRegular() {
				return false
			}
			fmt.Fprintf(to, "%q %d %d\n", path, info.Size(), info.ModTime().UnixNano())
		}
	}
	return true
}

// writeFileVersions writes the path and the version of each of an input's files. It returns false if the input could
// change without changing that text.
func writeFileVersions(to io.Writer, in *input) bool {
	hasFiles := in.traits.Layout == connector.LayoutFiles || in.traits.Layout == connector.LayoutTableFiles
	if !hasFiles || in.listing == nil {
		return false
	}
	files := &workpb.Plan{Fragments: in.listing.Fragments}
	if in.inferred != nil {
		in.inferred.FillPlan(files)
	}

	fmt.Fprintln(to, in.tableName, hashProto(in.listing.Snapshot))
	for _, f := range files.GetFragments() {
		hasVersion := f.GetVersion() != "" || f.GetModifiedUnixNanos() != 0 || f.GetLake() != nil
		if f.GetPath() != "" && !hasVersion || f.GetName() == "/dev/stdin" {
			return false
		}
		fmt.Fprintf(to, "%q %q %s\n", f.GetPath(), f.GetName(), source.FileVersion(f))
	}
	return true
}
