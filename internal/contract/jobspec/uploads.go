package jobspec

import (
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
)

// ModuleUploadPrefix begins the name of a program upload that belongs to the modules of a generated Python stage. The
// file's absolute path on the client follows. Such a file is hashed and replaced like any program file, but workers
// keep it apart, so that it affects neither the job's working directory nor the programs that the job may run.
const ModuleUploadPrefix = "<modules>"

// IsModuleUpload reports whether an upload is a program file whose name has ModuleUploadPrefix.
func IsModuleUpload(u *pb.Upload) bool {
	return u.GetProgram() && strings.HasPrefix(u.GetName(), ModuleUploadPrefix+"/")
}

// IsWorkDirUpload reports whether an upload belongs in the working directory of the job's programs.
func IsWorkDirUpload(u *pb.Upload) bool { return u.GetProgram() && !IsModuleUpload(u) }
