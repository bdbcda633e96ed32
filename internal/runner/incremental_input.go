package runner

import (
	"context"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"unicode/utf8"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/planner"
	"github.com/millrace/millrace/internal/engine/planner/catalog"
	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/engine/source"
	"github.com/millrace/millrace/internal/jobspec"
	"github.com/millrace/millrace/internal/location"
	"github.com/millrace/millrace/internal/protocol"
	"github.com/millrace/millrace/internal/runner/history"
	"github.com/millrace/millrace/internal/runner/journal"
	"github.com/millrace/millrace/internal/view"
	workpb "github.com/millrace/millrace/internal/workv1"
)

// growingInput is the listing of an incremental run's input.
type growingInput struct {
	name       string // for messages
	table      string // that is the input, if the job has no other
	files      []*workpb.Fragment
	bases      []string // see source.Bases
	grows      bool     // it has a folder or a pattern
	folders    []string // as in planner.Increment
	notes      []*pb.Note
	definition history.Definition
	// brokenLinks and misnamed are the paths that the run skips. The names of misnamed are not UTF-8.
	brokenLinks, misnamed []string
}

// list lists the input, and finds the job's definition.
func (n *incrementalRun) list(ctx context.Context) error {
	workDir, err := os.Getwd()
	if err != nil {
		return err
	}
	workDir = realPath(workDir) // cron and a shell may reach it through different links
	ensureSource(n.spec).Folder = absolute(workDir, n.spec.GetSource().GetFolder())
	if n.input, err = listGrowing(ctx, n.spec); err != nil {
		return err
	}
	storeFolder, _, _ := strings.Cut(n.local.Store, "?")
	storeFolder = location.Clean(absolute(workDir, storeFolder))
	listed := len(n.input.files)
	if to := n.target.GetSink().GetFiles(); to != nil {
		to.Folder = location.Clean(absolute(workDir, to.GetFolder()))
		if _, inside := location.Inside(realPath(to.Folder), realPath(storeFolder)); inside {
			return invalid("--store lies in the output folder, where --overwrite would delete it: choose another place")
		}
		if err := n.input.leaveOut(to.Folder, "output folder"); err != nil {
			return err
		}
	}
	n.define()
	if isNew := n.journal.Definition.Sink != n.input.definition.Sink; isNew && n.overwrites && len(n.input.files) < listed {
		return invalid("the output folder %s holds files of the input, which --overwrite would remove: name another folder, or delete them if they are earlier output",
			n.target.GetSink().GetFiles().GetFolder())
	}
	if err := n.input.leaveOut(storeFolder, "--store"); err != nil {
		return err
	}
	n.skipUnreadable()
	return nil
}

// skipUnreadable reports the paths that no job can read. They don't count as done, so the run goes on without them.
func (n *incrementalRun) skipUnreadable() {
	in := n.input
	in.files = slices.DeleteFunc(in.files, func(f *workpb.Fragment) bool {
		if utf8.ValidString(f.GetPath()) {
			return false
		}
		in.misnamed = append(in.misnamed, f.GetPath())
		return true
	})
	if paths := in.brokenLinks; len(paths) > 0 {
		n.notef("skipped %s %q", view.Count(int64(len(paths)), "broken link,", "broken links, such as"), paths[0])
	}
	if paths := in.misnamed; len(paths) > 0 {
		n.notef("skipped %s %q: rename it", view.Count(int64(len(paths)), "file whose path is not UTF-8,", "files whose paths are not UTF-8, such as"), paths[0])
	}
}

// listGrowing lists a job's input. If the first query names its files itself, the input is its only table, or
// its only table that can grow. Sizes must not decide that, because they change from run to run.
func listGrowing(ctx context.Context, spec *pb.JobSpec) (_ *growingInput, err error) {
	tables := []*workpb.Table{{Source: spec.GetSource()}}
	if !jobspec.HasInput(spec) {
		if tables, err = catalog.FirstTables(ctx, spec); err != nil {
			return nil, invalid("%v", err)
		} else if len(tables) == 0 {
			return nil, errNeedsFiles
		}
	}
	var found []*growingInput
	for _, t := range tables {
		in := &growingInput{table: t.GetName(), name: protocol.Clip(strings.Join(t.GetSource().GetFiles(), ", "), 200)}
		options := source.Options{Growing: true, Note: func(note *pb.Note) { in.notes = append(in.notes, note) }}
		options.BrokenLink = func(path string) { in.brokenLinks = append(in.brokenLinks, path) }
		if in.files, err = source.List(ctx, t.GetSource(), options); err != nil {
			return nil, err
		}
		if in.bases, in.grows = source.Bases(t.GetSource(), in.files); in.grows || len(tables) == 1 {
			found = append(found, in)
		}
	}
	if len(found) != 1 {
		return nil, invalid("--incremental can't tell which of the query's tables gets new files: write FROM input for that table, and name its files after the query; the other tables are read whole")
	}
	return found[0], nil
}

// realPath resolves the links in an absolute path, as far as it exists.
func realPath(path string) string {
	if location.IsURL(path) || path == filepath.Dir(path) {
		return path
	}
	if real, err := filepath.EvalSymlinks(path); err == nil {
		return real
	}
	return filepath.Join(realPath(filepath.Dir(path)), filepath.Base(path))
}

// leaveOut removes the files of a folder that the run writes to. Each run would otherwise find new files there.
func (in *growingInput) leaveOut(folder, what string) error {
	real, spellings := realPath(folder), []string{folder}
	for _, base := range slices.Compact(slices.Clone(in.bases)) {
		if _, inside := location.Inside(real, realPath(base)); inside {
			return invalid("the input in %s lies in the %s, so --incremental can't tell it from its own files: choose another %[2]s, or quote the pattern", base, what)
		}
		if rest, inside := location.Inside(realPath(base), real); inside {
			spellings = append(spellings, location.Join(base, rest))
		}
	}
	for _, spelling := range slices.Compact(spellings) {
		prefix := spelling + "/"
		in.files = slices.DeleteFunc(in.files, func(f *workpb.Fragment) bool { return strings.HasPrefix(f.GetPath(), prefix) })
	}
	return nil
}

// define finds the job's definition. The input's entries are no part of it, because a shell may expand them.
func (n *incrementalRun) define() {
	d := &n.input.definition
	d.Stages = hashOf(encode(&pb.JobSpec{Stages: withoutVariables(n.target).GetStages()}))
	if WorkersWriteResult(n.target) {
		d.Sink = hashOf(encode(withMode(n.target.GetSink(), false)))
	}
	if !strings.Contains(n.target.GetSink().GetFiles().GetName(), "{dir}") {
		return
	}
	n.input.folders = slices.Compact(slices.Clone(n.input.bases))
	if earlier := n.past().Definition.InputFolder; earlier != "" {
		n.input.folders = append(n.input.folders, earlier)
	}
	d.InputFolder = sink.CommonFolder(slices.Values(n.input.folders))
}

// outputNamer returns the function that names an input's output file, or nil if the files are numbered.
func (n *incrementalRun) outputNamer() func(path string) string {
	pattern := n.target.GetSink().GetFiles().GetName()
	if pattern == "" {
		return nil
	}
	return func(path string) string { return sink.NameOf(pattern, n.input.definition.InputFolder, path) }
}

func versionsOf(fragments []*workpb.Fragment) []history.File {
	files := make([]history.File, len(fragments))
	for i, f := range fragments {
		files[i] = history.File{Path: f.GetPath(), Version: source.VersionOf(f)}
	}
	return files
}

// firstChanged returns the path of a file that the input no longer has in the same version, or "".
func (in *growingInput) firstChanged(files []history.File) string {
	return history.FirstMissing(files, versionsOf(in.files))
}

// jobInput is what a later run needs to continue a job, or to retry its bad records.
type jobInput struct {
	// Files and Columns are encoded plans, for Files and Earlier of planner.Increment.
	Files, Columns []byte
	Table          string
	Folders        []string
	Definition     history.Definition
	// RetrySink is the encoded sink for a retry.
	RetrySink []byte
	// Settings is a hash of the spec and the program's version. Fingerprint covers the code and the tables.
	Settings    string
	Fingerprint fingerprint
}

// inputOf describes a new job over some files.
func (n *incrementalRun) inputOf(ctx context.Context, files []*workpb.Fragment) *jobInput {
	tables := slices.DeleteFunc(catalog.Tables(ctx, n.spec), func(t *workpb.Table) bool { return t.GetName() == n.input.table })
	settings := withoutVariables(n.spec)
	settings.Source.Files, settings.Limits, settings.Retries, settings.Speculate = nil, nil, nil, nil // a retry brings the limits
	return &jobInput{
		Files: encode(&workpb.Plan{Fragments: files}), Columns: n.past().Columns, Table: n.input.table, Folders: n.input.folders,
		Definition: n.input.definition, RetrySink: encode(withMode(n.spec.GetSink(), false)),
		Settings: n.local.Version + hashOf(encode(settings)), Fingerprint: fingerprintWith(n.spec, tableFiles(ctx, tables)),
	}
}

func (n *incrementalRun) storedInput(ctx context.Context, job string) (*jobInput, error) {
	in := &jobInput{}
	return in, journal.Get(ctx, n.store, jobPrefix+job+inputSuffix, in)
}

func (in *jobInput) files() []history.File {
	return versionsOf(decode[workpb.Plan](in.Files).GetFragments())
}

func (in *jobInput) increment() *planner.Increment {
	return &planner.Increment{
		Table: in.Table, Files: decode[workpb.Plan](in.Files).GetFragments(),
		Folders: in.Folders, Earlier: decode[workpb.Plan](in.Columns),
	}
}

// encode encodes a message whose texts are known to be UTF-8.
func encode(m proto.Message) []byte {
	encoded, err := proto.MarshalOptions{Deterministic: true}.Marshal(m)
	if err != nil {
		panic(err)
	}
	return encoded
}

// decode reverses encode. The store's checksums have ruled out damage.
func decode[M any, P interface {
	*M
	proto.Message
}](encoded []byte) P {
	m := P(new(M))
	if err := proto.Unmarshal(encoded, m); err != nil {
		panic(err)
	}
	return m
}

// withoutVariables is withoutCode, and also leaves out the variables.
func withoutVariables(spec *pb.JobSpec) *pb.JobSpec {
	spec = withoutCode(spec)
	for _, stage := range jobspec.Stages(spec) {
		if clear(jobspec.Variables(stage)); proto.Size(stage.CommandOptions) == 0 {
			stage.CommandOptions = nil
		}
	}
	return spec
}
