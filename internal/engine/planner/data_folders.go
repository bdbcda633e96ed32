package planner

import (
	"context"
	"crypto/sha256"
	"fmt"
	"maps"
	"path/filepath"
	"slices"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/access/dataroots"
	"github.com/millrace/millrace/internal/engine/source"
	"github.com/millrace/millrace/internal/engine/source/fileid"
	"github.com/millrace/millrace/internal/engine/source/uploads"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// The coordinator fails a job whose workers see different files at a path that the job uses. It can't parse queries,
// resolve links or list files, so the planner tells it which folders the job uses, and what it has found in them.

// maxResolvedPathsPerParent limits how many entries of one folder are resolved. A shell may have expanded a pattern to
// thousands of files, which all give the same answer.
const maxResolvedPathsPerParent = 100

// maxSampledFiles is how many files of an input contribute their first and last bytes to the digest of a listing, in
// addition to their names and sizes. Every job on a cluster pays for reading them.
const maxSampledFiles = 8

// findDataFolders returns the value of Plan.data_folders.
func (p *planner) findDataFolders() []*workpb.DataFolder {
	if p.deps.DataRoots == nil {
		return nil
	}

	f := &dataFolderFinder{roots: p.deps.DataRoots, rootPaths: p.deps.DataRoots.LocalPaths(), countByParent: map[string]int{}}
	if folder := f.addPath(p.spec.GetSink().GetFiles().GetFolder(), nil); folder != nil {
		folder.MustBeShared = true
	}

	var sourceLabels map[string]string
	if p.graph != nil && p.graph.source.readerCount == 1 && p.spec.GetStages()[0].GetReads() == "" {
		sourceLabels = p.spec.GetStages()[0].GetWorkerLabels()
	}
	// In p.spec, a stream's source has been replaced by a sample.
	folders := f.addSource(p.job.GetSpec().GetSource(), p.deps.Uploads, sourceLabels)
	if p.job.GetSpec().GetFollow() == nil {
		f.digestListing(folders, p.source)
	} else {
		for _, folder := range folders {
			folder.MustBeShared = true
		}
	}
	for _, name := range slices.Sorted(maps.Keys(p.tableInputsByName)) {
		table := p.tableInputsByName[name]
		folders := f.addSource(table.options, table.fileAccess.Uploads, nil)
		if name == p.plan.GetTable().GetName() { // the source has taken over the table's listing
			table = p.source
		}
		f.digestListing(folders, table)
	}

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

// addSource adds the paths of a source or a table, unless the client has uploaded its files. It returns their folders.
func (f *dataFolderFinder) addSource(src *pb.Source, uploaded *uploads.JobFiles, labels map[string]string) (folders []*workpb.DataFolder) {
	if len(uploaded.Inputs()) > 0 {
		return nil
	}
	clear(f.countByParent)
	for _, path := range src.GetFiles() {
		if !location.IsAbs(path) {
			path = location.Join(src.GetFolder(), path)
		}
		if folder := f.addPath(path, labels); folder != nil && !slices.Contains(folders, folder) {
			folders = append(folders, folder)
		}
	}
	return folders
}

// digestListing adds the listed files of an input to the digests of its folders. It leaves out the files' times, which
// differ between copies. A file that can't be read contributes less, and thereby differs from a copy that can.
func (f *dataFolderFinder) digestListing(folders []*workpb.DataFolder, in *input) {
	containingFolderByParent := map[string]string{}
	isIn := func(folder *workpb.DataFolder, path string) bool {
		if len(folders) == 1 {
			return true
		}
		parent := filepath.Dir(path)
		if _, isKnown := containingFolderByParent[parent]; !isKnown {
			containingFolderByParent[parent] = f.roots.ContainingFolder(path)
		}
		return containingFolderByParent[parent] == folder.Path
	}

	for _, folder := range folders {
		sum := sha256.New()
		sum.Write(folder.ListingDigest)
		sampled := 0
		for _, file := range in.listedFiles {
			if !filepath.IsAbs(file.GetPath()) || !isIn(folder, file.GetPath()) {
				continue
			}
			if file.GetExtent() == 0 { // planning has not needed the file's size
				_ = source.Options{Roots: f.roots}.FillFileStats(context.Background(), []*workpb.Fragment{file})
			}
			fmt.Fprintf(sum, "%q %d\n", file.GetPath(), file.GetSizeBytes())
			if sampled < maxSampledFiles {
				sampled++
				fmt.Fprintln(sum, f.hashFileEnds(file))
			}
		}
		folder.ListingDigest = sum.Sum(nil)
	}
}

// hashFileEnds returns a hash of the first and last bytes of a file, or 0 if it can't be read.
func (f *dataFolderFinder) hashFileEnds(fragment *workpb.Fragment) uint64 {
	file, err := f.roots.Open(fragment.GetPath())
	if err != nil {
		return 0
	}
	defer file.Close()
	fingerprint, _ := fileid.ComputeFingerprint(file, fragment.GetSizeBytes(), false)
	return fingerprint.GetEnds()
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

// addPath adds and returns the folder that contains a path, if there is one. Only workers with the labels use the path.
func (f *dataFolderFinder) addPath(path string, labels map[string]string) *workpb.DataFolder {
	parent := filepath.Dir(path)
	if !filepath.IsAbs(path) || f.countByParent[parent] == maxResolvedPathsPerParent {
		return nil
	}
	f.countByParent[parent]++

	folder := f.roots.ContainingFolder(path)
	covers := func(known *workpb.DataFolder) bool {
		return known.Path == folder && (len(known.Labels) == 0 || maps.Equal(known.Labels, labels))
	}
	if i := slices.IndexFunc(f.folders, covers); i >= 0 {
		return f.folders[i]
	}
	if folder == "" || len(f.folders) == protocol.MaxDataFolders {
		return nil
	}
	f.folders = append(f.folders, &workpb.DataFolder{Path: folder, Labels: labels})
	return f.folders[len(f.folders)-1]
}
