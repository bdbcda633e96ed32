package cli

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"math"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"github.com/spf13/cobra"

	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/client/cli/settings"
	"github.com/millrace/millrace/internal/client/pool"
	"github.com/millrace/millrace/internal/client/pool/kubernetes"
)

const upKubernetesLong = `Print the manifests of a cluster for kubectl apply, and the commands to log in.
The manifests contain no keys, because the coordinator's pod generates them on
its volume. That pod also runs the pool, which starts each worker as a Job.

To change the cluster, apply new manifests. To remove it with all its workers,
pipe the manifests into kubectl delete -f -.`

const upKubernetesExample = `  millrace up kubernetes --image IMAGE --max 50 --data-root s3://lake \
    --env-from lake-keys | kubectl apply -f -`

// podsOwnFlags are the flags of `up` whose values are fixed when the pool runs in a Kubernetes pod.
var podsOwnFlags = []string{"listen", "metrics", "pki", "tls-cert", "tls-key", "tls-ca"}

func (a *app) upKubernetesCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use: "kubernetes", Short: "Print the manifests of a cluster on Kubernetes",
		Long: upKubernetesLong, Example: upKubernetesExample, Args: cobra.NoArgs,
	}
	var m kubernetes.Manifests
	f := settings.Flags{FlagSet: cmd.Flags()}
	f.Text(&m.Image, "image", "image", "", "a container image with millrace on its PATH")
	f.Pairs(&m.Resources, "resources", "name=amount", "the resources of each worker (default: cpu=2,memory=4Gi)", checkResource)
	f.List(&m.EnvFrom, "env-from", "secret", "", "give workers the variables in this Secret")
	f.Text(&m.ServiceAccount, "service-account", "name", "", "run workers with this service account")
	f.Text(&m.DataClaim, "data-claim", "name", "", "mount this volume claim at "+kubernetes.DataFolder+", for jobs")
	o := addUpFlags(cmd)
	inPod := f.Bool("in-pod", false, "run the pool; the manifests use this")
	for _, name := range append([]string{"in-pod"}, podsOwnFlags...) {
		f.Lookup(name).Hidden = true
	}
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		m.Name = "millrace"
		if o.name != cmd.Name() {
			m.Name += "-" + o.name
		}
		if *inPod {
			return a.upInPod(cmd.Context(), o, m.Name)
		}
		return a.printManifests(o, m)
	}
	return cmd
}

// upInPod runs the pool inside its Kubernetes pod. The last argument is the pool's name in the Kubernetes
// manifests.
func (a *app) upInPod(ctx context.Context, o *upOptions, name string) error {
	launcher, err := kubernetes.NewLauncher(name)
	if err != nil {
		return usage("%w", err)
	}
	if o.joins() {
		// Log in with the token from the Secret. After a restart, that token may have expired. So ignore the error
		// if an earlier login is saved on the pod's volume.
		if err := a.login(ctx, o.client, kubernetes.TokenFile); err != nil && loginTime().IsZero() {
			return fmt.Errorf("log in with the Secret %s-login: %w", name, err)
		}
	}
	c := &o.coordinator.config
	c.ListenAddr = sharedListen
	c.TelemetryAddrs.Metrics = ":7402"
	c.AdvertiseAddr = cmp.Or(c.AdvertiseAddr, launcher.ServiceHost())
	o.keepsWorkers = true
	return a.up(ctx, o, func(poolSite) (pool.Launcher, pool.TokenPlace, error) { return launcher, launcher, nil })
}

// printManifests fills in the Kubernetes manifests from the options, and prints them. It also tells the user what
// to do next.
func (a *app) printManifests(o *upOptions, m kubernetes.Manifests) error {
	if err := cmp.Or(checkManifests(o, m), o.finish()); err != nil {
		return err
	}
	resources := map[string]string{"cpu": "2", "memory": "4Gi"}
	maps.Copy(resources, m.Resources)
	w := o.worker
	m.Resources = resources
	m.Drain = w.DrainWithin
	w.Slots = cmp.Or(w.Slots, wholeCores(resources["cpu"]))
	// A pod that requests no devices may still see its node's GPUs. Keep the worker from using them by default.
	if len(m.Devices()) == 0 {
		w.GPUDevices = cmp.Or(w.GPUDevices, "none")
	}
	if m.DataClaim != "" && !slices.ContainsFunc(w.DataRoots, isOnDataClaim) {
		w.DataRoots = append(w.DataRoots, kubernetes.DataFolder)
	}
	clusterFlags := []string{"server"}
	m.Coordinator = !o.joins()
	if m.Coordinator {
		clusterFlags = upCoordinatorFlags
		m.BucketStore = o.coordinator.config.StoreURL != ""
		o.trust(o.owner())
	}
	m.Args = append([]string{upName, o.cmd.Name(), "--in-pod"}, o.args(upPoolFlags, upWorkerFlags, clusterFlags)...)
	if err := m.Write(a.stdout); err != nil {
		return failed(err)
	}
	fmt.Fprint(a.stderr, manifestWarnings(o, m), stepsAfterApply(o, m))
	return nil
}

func checkManifests(o *upOptions, m kubernetes.Manifests) error {
	if i := slices.IndexFunc(podsOwnFlags, o.cmd.Flags().Changed); i >= 0 {
		return usage("--%s has no effect on Kubernetes, where the pod has its own ports and keys: leave it out", podsOwnFlags[i])
	}
	switch store := o.coordinator.config.StoreURL; {
	case m.Image == "":
		return usage("--image is missing: name a container image with millrace. To build one: make image IMAGE=NAME")
	case o.joins() && o.name == o.cmd.Name():
		return usage("with --server, give the pool a --name: its objects would otherwise replace the coordinator's")
	case store != "" && !location.IsURL(store):
		return usage("--store %s: name a bucket, or leave it out to use the coordinator's volume", store)
	}
	return nil
}

// These patterns match the amounts in --resources. Memory needs an upper-case unit, because Kubernetes would read
// "512m" as half a byte.
var (
	cpuAmount    = regexp.MustCompile(`^(\d{1,4}(\.\d{1,3})?|\d{1,7}m)$`)
	sizeAmount   = regexp.MustCompile(`^\d{1,9}(\.\d{1,3})?[MGT]i?$`)
	deviceAmount = regexp.MustCompile(`^[1-9]\d{0,3}$`)
)

func checkResource(name, amount string) error {
	var valid bool
	switch {
	case name == "cpu":
		valid = cpuAmount.MatchString(amount) && wholeCores(amount) > 0
	case name == "memory", name == "ephemeral-storage":
		valid = sizeAmount.MatchString(amount)
	case strings.Contains(name, "/"):
		valid = deviceAmount.MatchString(amount)
	}
	if !valid {
		return fmt.Errorf("%s=%s: write resources like cpu=500m,memory=8Gi,ephemeral-storage=50Gi,nvidia.com/gpu=1", name, amount)
	}
	return nil
}

// wholeCores rounds a CPU amount up to whole cores. The amount must match cpuAmount.
func wholeCores(amount string) int {
	cores, _ := strconv.ParseFloat(strings.Replace(amount, "m", "e-3", 1), 64)
	return int(math.Ceil(cores))
}

func isOnDataClaim(root string) bool {
	return strings.HasPrefix(strings.TrimSuffix(root, ":ro")+"/", kubernetes.DataFolder+"/")
}

// manifestWarnings returns warnings about options that need a custom container image or a change to the
// PodTemplate.
func manifestWarnings(o *upOptions, m kubernetes.Manifests) (text string) {
	for _, root := range o.worker.DataRoots {
		isMounted := m.DataClaim != "" && isOnDataClaim(root)
		if !isMounted && !location.IsURL(root) {
			text += fmt.Sprintf("warning: workers have no volume at %s; --data-claim mounts one at %s\n", root, kubernetes.DataFolder)
		}
	}
	if len(o.worker.AllowCommands) > 0 && o.worker.Programs.Sandbox == "" {
		text += "warning: --allow-command needs a sandbox, which a restricted pod can't make: see docs/guides/kubernetes.md\n"
	}
	return text
}

// stepsAfterApply returns the commands that the user should run after applying the manifests. The `kubectl
// port-forward` command among them has its output discarded, because it reports every closed connection as an
// error.
func stepsAfterApply(o *upOptions, m kubernetes.Manifests) string {
	if !m.Coordinator {
		return fmt.Sprintf(`The pool waits for an operator's token. After kubectl apply, give it one:
  millrace admin token create --role operator --name %[1]s | kubectl create secret generic %[1]s-login --from-file=token=/dev/stdin
`, m.Name)
	}
	return fmt.Sprintf(`After kubectl apply, log in with:
  kubectl rollout status statefulset/%[1]s
  kubectl port-forward service/%[1]s 7400 >/dev/null 2>&1 &
  kubectl exec %[1]s-0 -- millrace admin token create --role operator --name %[2]s | millrace login /dev/stdin --server localhost
`, m.Name, shellQuoted(o.owner()))
}
