package drivers

// MissingError reports that a job needs a driver that this program doesn't link.
type MissingError struct{ Driver Name }

func (e MissingError) Error() string {
	return "this program lacks the " + string(e.Driver) + ` driver: add import _ "` + e.Driver.ImportPath() + `" to it`
}

// CheckLinked returns a MissingError unless this program links the driver. The empty name stands for the core, which
// is always linked.
func (n Name) CheckLinked() error {
	if n == "" || n.IsLinked() {
		return nil
	}
	return MissingError{n}
}
