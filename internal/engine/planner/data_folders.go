package planner

import (
	"maps"
	"path/filepath"
	"slices"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/access/dataroots"
	"github.com/millrace/millrace/internal/engine/source/uploads"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// The coordinator warns if a job's workers have different folders at a path that the job uses. It can't parse queries
// or resolve links, so the planner tells it which folders those are.

// maxResolvedPathsPerParent limits how many entries of one folder are resolved. A shell may have expanded a pattern to
// thousands of files, which all give the same answer.
const maxResolvedPathsPerParent = 100

// findDataFolders returns the value of Plan.data_folders.
func (p *planner) findDataFolders() []*workpb.DataFolder {
	if p.deps.DataRoots == nil {
		return nil
	}

	f := &dataFolderFinder{roots: p.deps.DataRoots, rootPaths: p.deps.DataRoots.LocalPaths(), countByParent: map[string]int{}}
	f.addSource(p.job.GetSpec().GetSource(), p.deps.Uploads) // in p.spec, a stream's source has been replaced by a sample
	for _, name := range slices.Sorted(maps.Keys(p.tableInputsByName)) {
		table := p.tableInputsByName[name]
		f.addSource(table.options, table.fileAccess.Uploads)
	}
	f.addPath(p.spec.GetSink().GetFiles().GetFolder(), nil)

	// Programs and functions open files by themselves, so look for paths in everything that they receive.
	for i, stage := range jobspec.FlattenedStages(p.spec) {
		if !jobspec.RunsUserCode(stage) {
			continue
		}
		texts := []string{stage.GetCommand(), stage.GetPython()}
		texts = slices.AppendSeq(texts, maps.Values(stage.GetCommandOptions().GetEnv()))
		texts = slices.AppendSeq(texts, maps.Values(stage.GetPythonOptions().GetEnv()))
		texts = slices.AppendSeq(texts, maps.Values(p.spec.GetParams()))
		slices.Sort(texts)
		if i == 0 {
			texts = append(texts, p.spec.GetSource().GetRecords()...)
			for _, list := range p.spec.GetSource().GetLists() {
				texts = append(texts, list.GetValues()...)
			}
		}
		for _, text := range texts {
			f.addPathsInText(text, stage.GetWorkerLabels())
		}
	}
	return f.folders
}

// dataFolderFinder collects the folders that contain a job's paths.
type dataFolderFinder struct {
	roots         *dataroots.Roots
	rootPaths     []string
	countByParent map[string]int // how many paths in each folder were resolved
	folders       []*workpb.DataFolder
}

// addSource adds the paths of a source or a table, unless the client has uploaded its files.
func (f *dataFolderFinder) addSource(src *pb.Source, uploaded *uploads.JobFiles) {
	if len(uploaded.Inputs()) > 0 {
		return
	}
	for _, path := range src.GetFiles() {
		if !location.IsAbs(path) {
			path = location.Join(src.GetFolder(), path)
		}
		f.addPath(path, nil)
	}
}

// addPathsInText adds the absolute paths that a command or a value contains. It ignores the root "/", which would match
// every installed program.
func (f *dataFolderFinder) addPathsInText(text string, labels map[string]string) {
	const separators = " \t\n\"'`=:,;<>|&()[]{}"
	for _, root := range f.rootPaths {
		for rest := text; root != "/" && strings.Contains(rest, root); {
			before, after, _ := strings.Cut(rest, root)
			end := strings.IndexAny(after+" ", separators)
			startsWord := before == "" || strings.ContainsAny(before[len(before)-1:], separators)
			if startsWord {
				f.addPath(root+after[:end], labels)
			}
			rest = after[end:]
		}
	}
}

// addPath adds the folder that contains a path, if there is one. Only workers with the labels use the path.
func (f *dataFolderFinder) addPath(path string, labels map[string]string) {
	parent := filepath.Dir(path)
	if !filepath.IsAbs(path) || f.countByParent[parent] == maxResolvedPathsPerParent || len(f.folders) == protocol.MaxDataFolders {
		return
	}
	f.countByParent[parent]++

	folder := f.roots.ContainingFolder(path)
	covers := func(known *workpb.DataFolder) bool {
		return known.Path == folder && (len(known.Labels) == 0 || maps.Equal(known.Labels, labels))
	}
	if folder != "" && !slices.ContainsFunc(f.folders, covers) {
		f.folders = append(f.folders, &workpb.DataFolder{Path: folder, Labels: labels})
	}
}
