package python

import (
	"errors"
	"fmt"
	"math"
	"regexp"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/millrace/millrace/internal/contract/callspec"
	"github.com/millrace/millrace/internal/contract/resources"
)

// The defaults and limits of a Deployment.
const (
	defaultFunctionTimeout = 5 * time.Minute
	// defaultCallSize is small enough that a job's call doesn't keep callers waiting for long.
	defaultCallSize      = 64
	maxFunctionProcesses = 1024
)

// Deployment describes a Python function that a worker owns, as in --function NAME=MODULE:NAME?OPTIONS.
type Deployment struct {
	// Name is the name by which calls and jobs refer to the function.
	Name string
	// Module is the dotted name of the module, and Attribute is that of the function or class in it.
	Module, Attribute string
	// Python is an interpreter's name or path, or the folder of a virtual environment.
	Python string
	// Processes is the number of processes that load the function.
	Processes int
	// GPUShare is the share of the worker's GPUs that each process gets.
	GPUShare resources.MilliGPUs
	// CallSize is the most items in a call of a function over batches. It is 0 for a function of single items.
	CallSize int
	// Timeout limits each call of the function.
	Timeout time.Duration
}

var (
	functionNamePattern = sync.OnceValue(func() *regexp.Regexp { return regexp.MustCompile(`^\w[\w.-]{0,62}$`) })
	dottedNamePattern   = sync.OnceValue(func() *regexp.Regexp { return regexp.MustCompile(`^[\pL\pN_-]+(\.[\pL\pN_-]+)*$`) })
)

// ParseDeployment parses the two sides of a --function flag.
func ParseDeployment(name, text string) (Deployment, error) {
	d := Deployment{Name: name, Python: "python3", Processes: 1, Timeout: defaultFunctionTimeout}
	if !functionNamePattern().MatchString(name) {
		return d, fmt.Errorf("%.80q is not a valid name for a function: use up to 63 letters, digits, dots, dashes and underscores", name)
	}

	reference, options, _ := strings.Cut(text, "?")
	d.Module, d.Attribute, _ = strings.Cut(reference, ":")
	if !dottedNamePattern().MatchString(d.Module) || !dottedNamePattern().MatchString(d.Attribute) || strings.HasSuffix(d.Module, ".py") {
		return d, fmt.Errorf("%s: %q is not MODULE:NAME; for the class Embed in docsvc/model.py, write docsvc.model:Embed", name, reference)
	}

	if err := d.parseOptions(options); err != nil {
		return d, fmt.Errorf("%s: %w", name, err)
	}
	return d, nil
}

func (d *Deployment) parseOptions(options string) error {
	isGiven := map[string]bool{}
	for option := range strings.FieldsFuncSeq(options, func(r rune) bool { return r == '&' }) {
		key, value, _ := strings.Cut(option, "=")
		if isGiven[key] {
			return fmt.Errorf("the option %s is given twice", key)
		}
		isGiven[key] = true
		if err := d.setOption(key, value); err != nil {
			return fmt.Errorf("the option %s: %w", option, err)
		}
	}

	switch {
	case isGiven["call-size"] && !isGiven["python-batches"]:
		return errors.New("call-size applies only to a function over batches: add the option python-batches")
	case isGiven["python-batches"] && !isGiven["call-size"]:
		d.CallSize = defaultCallSize
	}
	return nil
}

func (d *Deployment) setOption(key, value string) (err error) {
	switch key {
	case "python":
		d.Python = value
		if value == "" {
			return errors.New("give an interpreter, or the folder of a virtual environment")
		}
	case "processes":
		d.Processes, err = parseCount(value, maxFunctionProcesses)
	case "gpus":
		gpus, err := strconv.ParseFloat(value, 64)
		isShare := gpus >= 0.001 && gpus < 1
		isWhole := gpus >= 0 && gpus <= resources.MaxGPUs && gpus == math.Trunc(gpus)
		if err != nil || !isShare && !isWhole {
			return errors.New("give a whole number of GPUs for each process, or a fraction of one, such as 0.5")
		}
		d.GPUShare = resources.MilliGPUs(gpus*float64(resources.OneGPU) + 1e-6)
	case "python-batches":
		if value != "" {
			return errors.New("it takes no value, because the function always receives a list")
		}
	case "call-size":
		d.CallSize, err = parseCount(value, callspec.MaxItems)
	case "timeout":
		d.Timeout, err = time.ParseDuration(value)
		if err != nil || d.Timeout <= 0 {
			return errors.New("give a positive duration, such as 30s or 10m")
		}
	default:
		return errors.New("it is unknown; the options are python, processes, gpus, python-batches, call-size and timeout")
	}
	return err
}

func parseCount(text string, limit int) (int, error) {
	n, err := strconv.Atoi(text)
	if err != nil || n < 1 || n > limit {
		return 0, fmt.Errorf("give a number from 1 to %d", limit)
	}
	return n, nil
}
