package coordinator

import (
	"cmp"
	"fmt"
	"path/filepath"
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/rpc"
)

// A client that sends data from memory declares only its size and its hash. Workers, however, identify an upload by its
// path, and plan a job from the files that its spec names. This file therefore completes such a request as soon as it
// arrives, so that all other code sees what the command line would have sent for files.
//
// The result depends only on the request, so a repeated submission still matches the first. The path contains the hash,
// because data from memory has no modification time, and code that compares files by path, size and time must not
// mistake one content for another.

// maxMemoryUploadNameBytes keeps a name short enough to become part of a path.
const maxMemoryUploadNameBytes = 1 << 10

// completeSubmittedUploads gives a path to each upload that has none, and makes the uploads the job's source and tables,
// unless the spec already names these.
func completeSubmittedUploads(r *pb.SubmitJobRequest) error {
	if r.GetSpec() == nil {
		return nil // checkSubmission reports this
	}
	for i, f := range r.GetUploads() {
		if err := checkUploadFitsSpec(r.GetSpec(), f, i); err != nil {
			return err
		}
	}
	if err := assignUploadPaths("uploads", r.GetUploads()); err != nil {
		return err
	}

	spec := r.GetSpec()
	var inputs []string
	for i, f := range r.GetUploads() {
		switch name := f.GetTableName(); {
		case f.GetProgram():
		case !f.GetTable():
			inputs = append(inputs, sourceEntryForUpload(f))
		case !jobspec.IsMemoryUpload(f): // the spec names the table's files
		case spec.GetTables()[name] == jobspec.MemoryUploadFolder: // a further part of the same table
		case jobspec.HasTable(spec, name):
			return invalidUploadError("uploads", i, "table_name", "is %.80q, but spec.tables or an earlier upload already defines that table "+
				"(names ignore case): rename or leave out one of them", name)
		default:
			if spec.Tables == nil {
				spec.Tables = map[string]string{}
			}
			spec.Tables[name] = jobspec.MemoryUploadFolder
		}
	}
	if len(inputs) > 0 && !jobspec.HasInput(spec) {
		spec.Source = cmp.Or(spec.Source, &pb.Source{})
		spec.Source.Files = slices.Compact(inputs)
	}
	return nil
}

// checkUploadFitsSpec refuses upload i of a submission if the spec can't read it, or if the job could mistake its data
// for that of another submission. The planner, which can match patterns, checks that each entry of source.files has uploads.
func checkUploadFitsSpec(spec *pb.JobSpec, f *pb.Upload, i int) error {
	if f.GetProgram() {
		return nil
	}

	isFromMemory := f.GetPath() == ""
	isInput := !f.GetTable()
	// The spec of a job that uploads files may have source.files, but no other kind of input.
	mayNameUpload := !isFromMemory && len(spec.GetSource().GetFiles()) > 0
	switch {
	case len(f.GetSha256()) == 0 && f.GetModifiedUnixNanos() == 0:
		return missingUploadHashError("uploads", i)
	case isInput && jobspec.HasInput(spec) && !mayNameUpload:
		return rpc.InvalidFieldf("spec.source", "source names an input, but uploads[%d] is an input too: leave one of them out", i)
	case isInput && spec.GetFollow() != nil && !mayNameUpload:
		return rpc.InvalidFieldf("spec.follow", "a stream can't follow uploads[%d], which never grows: leave out follow", i)
	case isFromMemory && spec.GetIncremental():
		return rpc.InvalidFieldf("spec.incremental", "incremental can't tell what is new in uploads[%d], which has no path: leave out incremental, or upload files", i)
	case isFromMemory && f.GetTable() && f.GetTableName() == "":
		return invalidUploadError("uploads", i, "table_name", "is empty: give the name by which queries refer to the table")
	}
	return nil
}

// assignUploadPaths gives a path and a name to each upload in a request's field that has no path.
func assignUploadPaths(field string, files []*pb.Upload) error {
	for i, f := range files {
		if f.GetPath() != "" {
			continue
		}

		name := f.GetName()
		if name == "" && !f.GetProgram() {
			name = fmt.Sprint("upload-", i)
		}
		if len(f.GetSha256()) == 0 {
			return missingUploadHashError(field, i)
		}
		if !filepath.IsLocal(name) || len(name) > maxMemoryUploadNameBytes {
			return invalidUploadError(field, i, "name", "is %.80q: give a relative name of at most %d bytes, such as orders.jsonl", name, maxMemoryUploadNameBytes)
		}

		f.Name = name
		f.Path = jobspec.MemoryUploadPath(f)
	}
	return nil
}

func missingUploadHashError(field string, i int) error {
	return invalidUploadError(field, i, "sha256", "is missing: set it to the SHA-256 of the data, so that a repeated key or request_id can't return the result for other data")
}

// sourceEntryForUpload returns an entry for Source.files that includes an upload. Data from memory is named by its
// folder, because an entry is a pattern, in which the characters of the upload's name could have a special meaning.
func sourceEntryForUpload(f *pb.Upload) string {
	if jobspec.IsMemoryUpload(f) {
		return jobspec.MemoryUploadFolder
	}
	return f.GetPath()
}
