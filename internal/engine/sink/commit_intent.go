package sink

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"io"
	"io/fs"
	"path/filepath"
	"strings"

	"google.golang.org/protobuf/proto"

	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/bookmark"
	"github.com/millrace/millrace/internal/storage/store"
)

// maxCommitIntentBytes limits the size of the intent that describes a commit.
const maxCommitIntentBytes = 1 << 30

// commitIntent describes a commit that has begun to change its folder. It is stored in the staging folder, and readers
// refuse the output while it exists. Any process can use the intent to finish or undo the commit. The fields other than
// List are the settings of the job's folderLayout that this requires. Messages call the intent "the record of the
// commit".
type commitIntent struct {
	Mode        writeMode
	Marker      string
	Pattern     string
	Retriable   bool
	Incomplete  bool
	Bookmark    string // the bookmark's marker
	Replaceable []string
	List        []byte // see encodeCommitList
}

// encodeCommitList encodes a commit list that is stored in an output. A later version of Millrace may find it there.
func encodeCommitList(list *workpb.CommitList) ([]byte, error) {
	message, err := proto.Marshal(list)
	return store.PrependFormatVersion(message), err
}

// decodeCommitList reverses encodeCommitList. If a newer version of Millrace has written the list, the error matches
// store.ErrNewerFormat.
func decodeCommitList(data []byte) (*workpb.CommitList, error) {
	message, err := store.StripFormatVersion(data)
	if err != nil {
		return nil, err
	}
	list := &workpb.CommitList{}
	return list, proto.Unmarshal(message, list)
}

// unreadableCommitError returns the failure for an unfinished commit whose stored list can't be decoded.
func (l *folderLayout) unreadableCommitError(cause error) error {
	if errors.Is(cause, store.ErrNewerFormat) {
		return processor.Fatal("the record of the commit can't be read, because %v: upgrade Millrace on this machine, and run the job again", cause)
	}
	return processor.Fatal("the record of the commit is damaged, so rows may be missing or doubled: move %s* out of %s, "+
		"and keep it, because it may hold previous files; then check the folder, or write all of it again with --overwrite", l.stagingFolderName(), l.path)
}

// encodeIntent returns the stored form of the commitIntent for a list.
func (l *folderLayout) encodeIntent(list *workpb.CommitList) ([]byte, error) {
	encoded, err := encodeCommitList(list)
	if err != nil {
		return nil, err
	}
	return json.Marshal(commitIntent{
		Mode:        l.mode,
		Marker:      l.stagingMarker,
		Pattern:     l.namePattern,
		Retriable:   l.retry.mayBeRetriedLater,
		Incomplete:  l.isResultIncomplete,
		Bookmark:    bookmark.FormatMarker(l.bookmarkDraft.GetMarker()),
		Replaceable: l.replaceableFiles,
		List:        encoded,
	})
}

// decodeIntent parses the intent of this job's commit, and returns the commit's layout and list. It fails if
// isInside returns false for any name in the list, or if an output file would lie in the staging folder.
func (l *folderLayout) decodeIntent(text []byte, isInside func(string) bool) (folderLayout, *workpb.CommitList, error) {
	var intent commitIntent
	if err := json.Unmarshal(text, &intent); err != nil {
		return folderLayout{}, nil, l.unreadableCommitError(err)
	}
	list, err := decodeCommitList(intent.List)
	if err != nil {
		return folderLayout{}, nil, l.unreadableCommitError(err)
	}

	// Anyone who can write to the folder could have planted the intent, so validate every name in it.
	stagingName := strings.ToLower(l.stagingFolderName())
	own := map[string]bool{stagingName: true, stagingName + source.RolledBackStagingSuffix: true}
	isOutput := func(name string) bool {
		return isInside(name) && !containsPathOrParent(own, strings.ToLower(filepath.Dir(name)))
	}
	if strings.ContainsAny(intent.Marker, `/\`) { // the marker is used in file names, so it must have no separators
		return folderLayout{}, nil, l.forgedCommitError(intent.Marker)
	}
	for _, file := range list.GetFiles() {
		if staged, name := file.GetAside(), file.GetName(); !isSinglePathElement(staged) || !isInside(staged) || !isOutput(name) {
			return folderLayout{}, nil, l.forgedCommitError(name)
		}
	}
	for _, name := range list.GetRemove() {
		if !isOutput(string(name)) {
			return folderLayout{}, nil, l.forgedCommitError(string(name))
		}
	}

	decoded := folderLayout{
		path:               l.path,
		commitName:         l.commitName,
		mode:               intent.Mode,
		stagingMarker:      intent.Marker,
		namePattern:        intent.Pattern,
		isResultIncomplete: intent.Incomplete,
		retry:              retryInfo{mayBeRetriedLater: intent.Retriable},
		replaceableFiles:   intent.Replaceable,
		isResumedCommit:    true,
	}
	if m := bookmark.ParseMarker(intent.Bookmark); m != nil {
		decoded.bookmarkDraft = &workpb.BookmarkDraft{Marker: m}
	}
	return decoded, list, nil
}

// readIntent returns the job's unfinished commit. If there is none, the error matches fs.ErrNotExist.
func (f *DiskFolder) readIntent(staging string) (*DiskFolder, *workpb.CommitList, error) {
	from, err := f.fsys.Open(filepath.Join(staging, source.CommitRecordName))
	if err != nil {
		return nil, nil, err
	}
	defer from.Close()
	text, err := io.ReadAll(io.LimitReader(from, maxCommitIntentBytes))
	if err != nil {
		return nil, nil, err
	}
	l, list, err := f.decodeIntent(text, isCleanLocalPath)
	return &DiskFolder{folderLayout: l, fsys: f.fsys}, list, err
}

// writeIntent stores the intent, unless another worker has already done so.
func (f *bucketFolder) writeIntent(ctx context.Context, list *workpb.CommitList) error {
	text, err := f.encodeIntent(list)
	if err != nil {
		return err
	}
	return ignoreErrExist(f.bucket.Create(ctx, f.stagedKey(source.CommitRecordName), bytes.NewReader(text)))
}

// readIntent returns the job's unfinished commit. If there is none, the error matches fs.ErrNotExist.
func (f *bucketFolder) readIntent(ctx context.Context) (*bucketCommit, error) {
	text, err := f.readStaged(ctx, source.CommitRecordName, maxCommitIntentBytes)
	if err != nil {
		return nil, err
	}
	return f.decodeBucketCommit(text)
}

// decodeBucketCommit returns the commit that an intent describes. An empty intent (see truncateIntent) counts as missing.
func (f *bucketFolder) decodeBucketCommit(text string) (_ *bucketCommit, err error) {
	if text == "" {
		return nil, fs.ErrNotExist
	}
	c := &bucketCommit{bucketFolder: &bucketFolder{bucket: f.bucket, keyPrefix: f.keyPrefix}}
	c.folderLayout, c.list, err = f.decodeIntent([]byte(text), func(name string) bool { return name != "" && !hasDotSegments(name) })
	return c, err
}

// truncateIntent ends a commit by overwriting its intent with an empty object. It is used when the staging folder
// can't be removed, because overwriting needs no permission to delete.
func (f *bucketFolder) truncateIntent(ctx context.Context) error {
	return ignoreErrNotExist(f.copyToFinalName(ctx, &workpb.OutputFile{Aside: emptyObjectName, Name: f.stagingFolderName() + "/" + source.CommitRecordName}))
}
