package sink

import (
	"cmp"
	"context"
	"io"
	"regexp"

	"github.com/millrace/millrace/internal/engine/access/dataroots"
	"github.com/millrace/millrace/internal/engine/access/sandboxdir"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// sshOriginStager is the stager that a host uses in `run --ssh`. It sends each file to the origin (the user's
// machine), which stores the file by calling Stage.
type sshOriginStager struct {
	ctx              context.Context // the attempt's context
	origin           dataroots.OriginMachine
	layout           *folderLayout
	currentFile      io.WriteCloser
	currentFileBytes int64
}

func (o *sshOriginStager) stagedFileRef(name string) dataroots.StagedFile {
	return dataroots.StagedFile{OutputFolder: o.layout.path, JobRunID: o.layout.commitName, StagingToken: o.layout.stagingMarker, Name: name}
}

func (o *sshOriginStager) createFile(name string) error { return o.openRemoteFile(name, false) }

func (o *sshOriginStager) openRemoteFile(name string, packed bool) (err error) {
	o.currentFileBytes = 0
	o.currentFile, err = o.origin.CreateStagedFile(o.ctx, o.stagedFileRef(name), packed)
	return source.RecordRequestError(o.ctx, err)
}

func (o *sshOriginStager) stageFromSandbox(from *sandboxdir.Folder, name, as string) (taken copiedEntry, err error) {
	if err = o.openRemoteFile(as, true); err == nil {
		taken, err = writeTarArchive(o, from, name)
	}
	if err == nil {
		_, err = o.endFile()
	}
	return taken, err
}

func (o *sshOriginStager) reserveName(name, item string) (bool, error) {
	exists, err := o.origin.ClaimOutputName(o.ctx, o.stagedFileRef(""), name, item)
	return exists, source.RecordRequestError(o.ctx, err)
}

func (o *sshOriginStager) publish(file *workpb.OutputFile) error {
	return source.RecordRequestError(o.ctx, o.origin.PublishStagedFile(o.ctx, o.stagedFileRef(file.GetAside()), file.GetName()))
}

func (o *sshOriginStager) Write(p []byte) (int, error) {
	n, err := o.currentFile.Write(p)
	o.currentFileBytes += int64(n)
	return n, source.RecordRequestError(o.ctx, err)
}

func (o *sshOriginStager) endFile() (int64, error) {
	return o.currentFileBytes, source.RecordRequestError(o.ctx, o.currentFile.Close())
}

func (o *sshOriginStager) waitDurable() error { return nil }

// abandon has nothing to do, because the attempt's end cancels an open file.
func (o *sshOriginStager) abandon([]*workpb.OutputFile) {}

// attemptFilePattern matches the names of the files that attempts stage. It doesn't match the staging folder's other
// entries, such as the marker.
var attemptFilePattern = regexp.MustCompile(`^[0-9a-f]+-[0-9]+-[0-9]+(\.[0-9]+)?$`)

// stagerForSSHHost returns the stager that serves a request from a host of `run --ssh`. The host is not trusted: it gets
// access only if the request has the staging folder's marker.
func stagerForSSHHost(file dataroots.StagedFile, namesFile bool) (diskNamedStager, error) {
	f := &DiskFolder{folderLayout: folderLayout{path: file.OutputFolder, commitName: file.JobRunID, stagingMarker: file.StagingToken}, fsys: (*dataroots.Roots)(nil)}
	if !isSinglePathElement(file.JobRunID) || namesFile && !attemptFilePattern.MatchString(file.Name) {
		return diskNamedStager{}, f.forgedCommitError(file.Name)
	}
	disk, err := f.newStager()
	if err != nil {
		return disk, processor.Fatal("the job's staging folder %s was removed: run the job again", f.stagingFolderName())
	}
	return disk, nil
}

// StageForSSHHost is the origin's side of roots.OriginMachine.Stage.
func StageForSSHHost(file dataroots.StagedFile, packed bool, content io.Reader) error {
	disk, err := stagerForSSHHost(file, true)
	if err != nil {
		return err
	}
	if packed {
		err = disk.stageTarArchive(file.Name, content)
	} else if err = disk.createFile(file.Name); err == nil {
		_, err = io.Copy(disk.currentFile, content)
		_, unsynced := disk.endFile()
		err = cmp.Or(err, unsynced)
	}
	if err != nil {
		disk.abandon([]*workpb.OutputFile{{Aside: file.Name}})
	}
	return err
}

// ReserveNameForSSHHost is the origin's side of roots.OriginMachine.Claim.
func ReserveNameForSSHHost(staging dataroots.StagedFile, name, item string) (bool, error) {
	disk, err := stagerForSSHHost(staging, false)
	if err != nil {
		return false, err
	}
	return disk.reserveName(name, item)
}

// PublishForSSHHost is the origin's side of roots.OriginMachine.Publish.
func PublishForSSHHost(file dataroots.StagedFile, name string) error {
	disk, err := stagerForSSHHost(file, true)
	if err != nil {
		return err
	}
	return disk.publish(&workpb.OutputFile{Aside: file.Name, Name: name})
}
