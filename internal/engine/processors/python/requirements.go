package python

// A step's requirements are installed by the function's own process. Installing runs arbitrary code, and this way it
// has exactly the function's sandbox, variables and limits. It also counts as loading the function, which has no
// timeout. The worker itself never reads or runs anything in an installation.
//
// The process starts with requirements.py instead of boot.py, and receives a frameInstall before all others. Then:
//
//  1. It derives a folder in the user's cache from the requirements and the interpreter.
//  2. Unless the folder is marked as complete, it takes a file lock, deletes whatever an interrupted installation has
//     left, lets uv create a virtual environment there, and marks it. Other processes wait for the lock.
//  3. It replaces itself with that environment's interpreter, which runs boot.py.
//
// If any of this fails, the process responds as after a failed import, so the job moves on to other workers.

import (
	"cmp"
	_ "embed"
	"errors"
	"fmt"
	"io"
	"os/exec"

	"github.com/millrace/millrace/internal/engine/processors/command/sandbox"
)

//go:embed requirements.py
var requirementsScript string

// PackageInstaller is the name of the program that installs requirements. A sandbox must be able to read it.
const PackageInstaller = "uv"

// findInstaller returns the path of the PackageInstaller. It refuses a program that one user could replace for the
// others.
func findInstaller(sb *sandbox.Isolator) (string, error) {
	path, err := exec.LookPath(PackageInstaller)
	if err != nil {
		return "", errors.New("uv is not on the PATH of this machine; install it, for example with pipx install uv")
	}

	mustCheck := sb != nil && !sb.TrustedUsers && sb.CheckUnwritable != nil
	if mustCheck && sb.CheckUnwritable(path) != nil {
		return "", fmt.Errorf("jobs could replace %s; install uv outside the worker's writable data roots", path)
	}
	return path, nil
}

// pickleInstallSettings returns the content of frameInstall. A missing installer is not yet a failure, because the
// installation may already exist.
func pickleInstallSettings(requirements string, sb *sandbox.Isolator) pickle {
	uvError := ""
	uv, err := findInstaller(sb)
	if err != nil {
		uvError = err.Error()
	}
	cache := "" // without a sandbox, the user's own variables locate the cache
	if sb != nil {
		cache = cmp.Or(sb.UserCacheDir(), "~/.cache")
	}

	dict := append(newPickle(), opEmptyDict, opMark)
	dict = dict.appendString("text").appendString(requirements)
	dict = dict.appendString("boot").appendString(bootScript)
	dict = dict.appendString("uv").appendString(uv)
	dict = dict.appendString("uv_error").appendString(uvError)
	dict = dict.appendString("cache").appendString(cache)
	return append(dict, opSetItems, opStop)
}

// sendRequirements writes frameInstall, if the step has requirements.
func (f *functionStep) sendRequirements(to io.Writer, loadRequest uint32) error {
	if f.installSettings == nil {
		return nil
	}
	return writeFrame(to, frameInstall, loadRequest, f.installSettings)
}
