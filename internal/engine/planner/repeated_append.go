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

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/connector"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file decides whether an appending job repeats a job whose interrupted commit it has just finished. The output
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
	if p.job.GetRetryNumber() > 0 { // the plan must fit the batches that the job has finished
		return false, nil
	}

	folder := p.spec.GetSink().GetFiles().GetFolder()
	for _, commit := range p.finishedCommits {
		if !commit.HasAppendDigest(digest) {
			continue
		}
		if commit.IsIncomplete {
			return false, processor.Fatal("job %s had the same steps and input, and its result is incomplete, so appending again would "+
				"duplicate rows in %s: use millrace retry %[1]s to add the missing rows", commit.Job, folder)
		}
		if p.outputFolder.EndHandover(ctx, commit, true) {
			p.plan = &workpb.Plan{Notes: slices.Clone(p.recoveredCommitNotes)}
			p.addNote(note.NothingNew.New("where", "to append, because job "+commit.Job+" had the same steps and input"))
			p.planNoWork()
			return true, nil
		}
	}
	return false, nil
}

// appendDigest returns a digest of the job's steps and of the versions of its input files. It returns "" if the job has
// other input, such as a database or records that came through a pipe, because equal records may well be new ones.
func (p *planner) appendDigest() string {
	spec := p.originalSpec()
	if len(spec.GetSource().GetRecords()) > 0 || len(spec.GetSource().GetLists()) > 0 {
		return ""
	}

	// Leave out the paths, which run and submit spell differently. The listings below identify the input's files.
	options, output := proto.CloneOf(cmp.Or(spec.GetSource(), &pb.Source{})), proto.CloneOf(spec.GetSink())
	options.Files = nil
	options.Folder = ""
	output.Files.Folder = ""

	hash := sha256.New()
	fmt.Fprintln(hash, p.plan.GetBuild(), hashProto(&pb.JobSpec{
		Source: options, TableOptions: spec.GetTableOptions(), Stages: spec.GetStages(),
		Params: spec.GetParams(), TimeZone: spec.GetTimeZone(), Batch: spec.GetBatch(), Sink: output,
	}))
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
