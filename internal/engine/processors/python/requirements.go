package python

// A step's requirements are installed by the function's own process. Installing runs arbitrary code, and this way it
// has exactly the function's sandbox, variables and limits. It also counts as loading the function, which has no
// timeout. The worker itself never reads or runs anything in an installation.
//
// The process starts with requirements.py instead of boot.py, and receives a frame I before all others. Then:
//
//  1. It derives a folder in the user's cache from the requirements and the interpreter.
//  2. Unless the folder is marked as complete, it takes a file lock, deletes whatever an interrupted installation has
//     left, lets uv create a virtual environment there, and marks it. Other processes wait for the lock.
//  3. It replaces itself with that environment's interpreter, which runs boot.py.
//
// If any of this fails, the process answers as after a failed import, so the job moves on to other workers.

import (
	"cmp"
	_ "embed"
	"errors"
	"fmt"
	"io"
	"os/exec"

	"github.com/millrace/millrace/internal/engine/processors/command/box"
)

//go:embed requirements.py
var requirementsCode string

// Installer is the name of the program that installs requirements. A sandbox must be able to read it.
const Installer = "uv"

// findInstaller returns the path of the Installer. It refuses a program that one user could replace for the others.
func findInstaller(in *box.Box) (string, error) {
	path, err := exec.LookPath(Installer)
	if err != nil {
		return "", errors.New("uv is not on the PATH of this machine; install it, for example with pipx install uv")
	}
	if in != nil && !in.TrustedUsers && in.CheckUnwritable != nil && in.CheckUnwritable(path) != nil {
		return "", fmt.Errorf("jobs could replace %s; install uv outside the worker's writable data roots", path)
	}
	return path, nil
}

// installSettings returns the content of the frame I. A missing Installer is not yet a failure, because the
// installation may already exist.
func installSettings(requirements string, in *box.Box) pickle {
	uvError := ""
	uv, err := findInstaller(in)
	if err != nil {
		uvError = err.Error()
	}
	cache := "" // without a box, the user's own variables locate the cache
	if in != nil {
		cache = cmp.Or(in.UserCache(), "~/.cache")
	}

	s := append(newPickle(), '}', '(').text("text").text(requirements).text("boot").text(bootCode)
	s = s.text("uv").text(uv).text("uv_error").text(uvError).text("cache").text(cache)
	return append(s, 'u', '.')
}

// sendRequirements writes the frame I, if the step has requirements.
func (f *function) sendRequirements(to io.Writer, loadRequest uint32) error {
	if f.installSettings == nil {
		return nil
	}
	return writeFrame(to, 'I', loadRequest, f.installSettings)
}
