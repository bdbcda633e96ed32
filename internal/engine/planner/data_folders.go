package planner

import (
	"context"
	"crypto/sha256"
	"fmt"
	"maps"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/reflect/protopath"
	"google.golang.org/protobuf/reflect/protorange"
	"google.golang.org/protobuf/reflect/protoreflect"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/access/dataroots"
	"github.com/millrace/millrace/internal/engine/source"
	"github.com/millrace/millrace/internal/engine/source/fileid"
	"github.com/millrace/millrace/internal/engine/source/uploads"
	bookmarkpb "github.com/millrace/millrace/internal/gen/bookmarkv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// The coordinator fails a job whose workers see different files at a path that the job uses. It can't parse queries,
// resolve links or list files, so the planner tells it which folders the job uses, and what it has found in them.

// maxResolvedPathsPerParent limits how many entries of one folder are resolved. A shell may have expanded a pattern to
// thousands of files, which all give the same answer.
const maxResolvedPathsPerParent = 100

// maxComparedMiddleBytes limits how much a comparison of copies reads in addition to both ends of every file. Without
// it, one worker on each host would read the whole input before the job could start.
const maxComparedMiddleBytes = 1 << 30

// findDataFolders returns the value of Plan.data_folders. With Deps.ComparesCopies, it also sets Fragment.copy in the plan.
func (p *planner) findDataFolders(ctx context.Context) []*workpb.DataFolder {
	if p.deps.DataRoots == nil {
		return nil
	}

	f := &dataFolderFinder{
		roots: p.deps.DataRoots, rootPaths: p.deps.DataRoots.LocalPaths(), nestedRoots: p.deps.NestedDataRoots,
		comparesCopies: p.deps.ComparesCopies, countByParent: map[string]int{}, copiesByPath: map[string]*workpb.ComparedCopy{},
	}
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
		f.addListing(ctx, folders, p.source)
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
		f.addListing(ctx, folders, table)
	}
	f.markComparedCopies(p.plan)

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
	roots          *dataroots.Roots
	rootPaths      []string
	nestedRoots    []string                        // see Deps.NestedDataRoots
	comparesCopies bool                            // see Deps.ComparesCopies
	copiesByPath   map[string]*workpb.ComparedCopy // the files that have been fingerprinted
	countByParent  map[string]int                  // how many paths in each folder were resolved
	folders        []*workpb.DataFolder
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

// addListing records that an input's files were listed in its folders, and adds them to the folders' digests if copies
// are compared.
func (f *dataFolderFinder) addListing(ctx context.Context, folders []*workpb.DataFolder, in *input) {
	containingFolderByParent := map[string]string{}
	isIn := func(folder *workpb.DataFolder, path string) bool {
		if len(folders) == 1 {
			return true
		}
		parent := filepath.Dir(path)
		if _, isKnown := containingFolderByParent[parent]; !isKnown {
			containingFolderByParent[parent] = f.containingFolder(path)
		}
		return containingFolderByParent[parent] == folder.Path
	}

	for _, folder := range folders {
		folder.IsListed = true
		if f.comparesCopies {
			files := slices.DeleteFunc(slices.Clone(in.listedFiles), func(file *workpb.Fragment) bool {
				return !filepath.IsAbs(file.GetPath()) || !isIn(folder, file.GetPath())
			})
			folder.ListingDigest = f.digestFiles(ctx, folder.ListingDigest, files)
		}
	}
}

// digestFiles extends a digest by the names, sizes and fingerprints of files. It leaves out their times, which differ
// between copies. A file that can't be read contributes less, and thereby differs from a copy that can.
func (f *dataFolderFinder) digestFiles(ctx context.Context, digest []byte, listed []*workpb.Fragment) []byte {
	var files []*workpb.Fragment // an archive stands for its members
	for _, file := range listed {
		if file = source.ContainingFile(file); len(files) == 0 || files[len(files)-1].GetPath() != file.GetPath() {
			files = append(files, &workpb.Fragment{Path: file.GetPath()})
		}
	}
	comparedAt := time.Now().UnixNano()
	options := source.Options{Roots: f.roots}
	_ = options.FillFileStats(ctx, files) // a file that has disappeared can't be fingerprinted either

	withMiddle := make([]bool, len(files))
	remainingBytes := int64(maxComparedMiddleBytes)
	for i, file := range files {
		if middle := fileid.MiddleRegionBytes(file.GetSizeBytes()); middle <= remainingBytes {
			withMiddle[i] = true
			remainingBytes -= middle
		}
	}
	fingerprints := make([]*bookmarkpb.Fingerprint, len(files))
	_ = options.ForEachFragment(ctx, files, func(i int) error {
		if opened, err := f.roots.Open(files[i].GetPath()); err == nil {
			defer opened.Close()
			fingerprints[i], _ = fileid.ComputeFingerprint(opened, files[i].GetSizeBytes(), withMiddle[i])
		}
		return nil
	})

	sum := sha256.New()
	sum.Write(digest)
	for i, file := range files {
		fmt.Fprintf(sum, "%q %d %d %d\n", file.GetPath(), file.GetSizeBytes(), fingerprints[i].GetEnds(), fingerprints[i].GetMiddle())
		f.copiesByPath[file.GetPath()] = &workpb.ComparedCopy{Ends: fingerprints[i].GetEnds(), ComparedUnixNanos: comparedAt}
	}
	return sum.Sum(nil)
}

// markComparedCopies sets Fragment.copy for the fingerprinted files, wherever the plan names them.
func (f *dataFolderFinder) markComparedCopies(plan *workpb.Plan) {
	if len(f.copiesByPath) == 0 {
		return
	}
	_ = protorange.Range(plan.ProtoReflect(), func(at protopath.Values) error { // the function never fails
		if message, ok := at.Index(-1).Value.Interface().(protoreflect.Message); ok {
			if file, ok := message.Interface().(*workpb.Fragment); ok {
				file.Copy = f.copiesByPath[file.GetPath()]
			}
		}
		return nil
	})
}

// containingFolder is like Roots.ContainingFolder, but also knows the roots of other workers. Workers with nested roots
// therefore agree on a path's folder.
func (f *dataFolderFinder) containingFolder(path string) string {
	folder := f.roots.ContainingFolder(path)
	for _, nested := range f.nestedRoots {
		if folder != "" && protocol.FolderContains(folder, nested) && protocol.FolderContains(nested, filepath.Clean(path)) {
			folder = nested
		}
	}
	return folder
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

	folder := f.containingFolder(path)
	covers := func(known *workpb.DataFolder) bool {
		return known.Path == folder && (len(known.Labels) == 0 || maps.Equal(known.Labels, labels))
	}
	if i := slices.IndexFunc(f.folders, covers); i >= 0 {
		return f.folders[i]
	}
	if folder == "" || len(f.folders) == protocol.MaxDataFolders {
		return nil
	}

	added := &workpb.DataFolder{Path: folder, Labels: labels}
	if slices.Contains(f.nestedRoots, folder) {
		added.Identity = f.roots.IdentityOf(folder)
	}
	f.folders = append(f.folders, added)
	return added
}
