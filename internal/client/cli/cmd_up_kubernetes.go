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

// `millrace up kubernetes` runs twice. On the user's machine it only prints manifests (printManifests). Those manifests
// start the same command with --in-pod inside the cluster, where it runs the pool and, without --server, the
// coordinator (runPoolInPod).

const upKubernetesLongHelp = `Print the manifests of a cluster for kubectl apply, and the commands to log in.
The manifests contain no keys, because the coordinator's pod generates them on
its volume. That pod also runs the pool, which starts each worker as a Job.

To change the cluster, apply new manifests. To remove it with all its workers,
pipe the manifests into kubectl delete -f -.`

const upKubernetesExample = `  millrace up kubernetes --image IMAGE --max 50 --data-root s3://lake \
    --env-from lake-keys | kubectl apply -f -`

// flagsFixedInPod are the flags of `up` whose values are fixed when the pool runs in a Kubernetes pod.
var flagsFixedInPod = []string{"listen", "metrics", "pki", "tls-cert", "tls-key", "tls-ca"}

func (a *app) upKubernetesCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use: "kubernetes", Short: "Print the manifests of a cluster on Kubernetes",
		Long: upKubernetesLongHelp, Example: upKubernetesExample, Args: cobra.NoArgs,
	}

	var m kubernetes.Manifests
	f := settings.Flags{FlagSet: cmd.Flags()}
	f.AddString(&m.Image, "image", "image", "", "a container image with millrace on its PATH")
	f.AddMap(&m.Resources, "resources", "name=amount", "the resources of each worker (default: cpu=2,memory=4Gi)", checkResourceQuantity)
	f.AddList(&m.EnvFrom, "env-from", "secret", "", "give workers the variables in this Secret")
	f.AddString(&m.ServiceAccount, "service-account", "name", "", "run workers with this service account")
	f.AddString(&m.DataClaim, "data-claim", "name", "", "mount this volume claim at "+kubernetes.DataFolder+", for jobs")
	o := addUpFlags(cmd)
	inPod := f.Bool("in-pod", false, "run the pool; the manifests use this")
	for _, name := range append([]string{"in-pod"}, flagsFixedInPod...) {
		f.Lookup(name).Hidden = true
	}

	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		m.Name = "millrace"
		if o.poolName != cmd.Name() {
			m.Name += "-" + o.poolName
		}
		if *inPod {
			return a.runPoolInPod(cmd.Context(), o, m.Name)
		}
		return a.printManifests(o, m)
	}
	return cmd
}

// runPoolInPod runs the pool inside its Kubernetes pod. The last argument is the pool's name in the Kubernetes
// manifests.
func (a *app) runPoolInPod(ctx context.Context, o *upOptions, name string) error {
	launcher, err := kubernetes.NewLauncher(name)
	if err != nil {
		return usageErrorf("%w", err)
	}
	if o.joinsExistingCluster() {
		// Log in with the token from the Secret. After a restart, that token may have expired. So ignore the error
		// if an earlier login is saved on the pod's volume.
		if err := a.login(ctx, o.client, kubernetes.TokenFile); err != nil && lastLoginTime().IsZero() {
			return fmt.Errorf("log in with the Secret %s-login: %w", name, err)
		}
	}

	c := &o.coordinator.config
	c.ListenAddr = allInterfacesAddr
	c.TelemetryAddrs.Metrics = ":7402"
	c.AdvertiseAddr = cmp.Or(c.AdvertiseAddr, launcher.ServiceHost())
	o.keepsWorkersOnExit = true
	return a.runUp(ctx, o, func(launcherEnv) (pool.Launcher, pool.TokenStore, error) { return launcher, launcher, nil })
}

// printManifests fills in the Kubernetes manifests from the options, and prints them. It also tells the user what
// to do next.
func (a *app) printManifests(o *upOptions, m kubernetes.Manifests) error {
	optionsErr := checkManifestOptions(o, m)
	defaultsErr := o.validateAndSetDefaults()
	if err := cmp.Or(optionsErr, defaultsErr); err != nil {
		return err
	}

	resources := map[string]string{"cpu": "2", "memory": "4Gi"}
	maps.Copy(resources, m.Resources)
	w := o.worker
	m.Resources = resources
	m.DrainTimeout = w.DrainWithin
	w.Slots = cmp.Or(w.Slots, roundUpToCores(resources["cpu"]))
	// A pod that requests no devices may still see its node's GPUs. Keep the worker from using them by default.
	if len(m.Devices()) == 0 {
		w.GPUDevices = cmp.Or(w.GPUDevices, "none")
	}
	if m.DataClaim != "" && !slices.ContainsFunc(w.DataRoots, isOnDataVolume) {
		w.DataRoots = append(w.DataRoots, kubernetes.DataFolder)
	}

	clusterFlags := []string{"server"}
	m.Coordinator = !o.joinsExistingCluster()
	if m.Coordinator {
		clusterFlags = upCoordinatorFlags
		m.BucketStore = o.coordinator.config.StoreURL != ""
		o.letOwnerRunAnyProgram(o.ownerName())
	}
	flagArgs := o.nonDefaultFlagArgs(upPoolFlags, upWorkerFlags, clusterFlags)
	m.Args = append([]string{upCommandName, o.cmd.Name(), "--in-pod"}, flagArgs...)

	if err := m.Write(a.stdout); err != nil {
		return failureError(err)
	}
	fmt.Fprint(a.stderr, manifestWarnings(o, m), postApplyInstructions(o, m))
	return nil
}

func checkManifestOptions(o *upOptions, m kubernetes.Manifests) error {
	if i := slices.IndexFunc(flagsFixedInPod, o.cmd.Flags().Changed); i >= 0 {
		return usageErrorf("--%s has no effect on Kubernetes, where the pod has its own ports and keys: leave it out", flagsFixedInPod[i])
	}
	switch store := o.coordinator.config.StoreURL; {
	case m.Image == "":
		return usageErrorf("--image is missing: name a container image with millrace. To build one: make image IMAGE=NAME")
	case o.joinsExistingCluster() && o.poolName == o.cmd.Name():
		return usageErrorf("with --server, give the pool a --name: its objects would otherwise replace the coordinator's")
	case store != "" && !location.IsURL(store):
		return usageErrorf("--store %s: name a bucket, or leave it out to use the coordinator's volume", store)
	}
	return nil
}

// These patterns match the amounts in --resources. Memory needs an upper-case unit, because Kubernetes would read
// "512m" as half a byte.
var (
	cpuQuantityPattern  = regexp.MustCompile(`^(\d{1,4}(\.\d{1,3})?|\d{1,7}m)$`)
	byteQuantityPattern = regexp.MustCompile(`^\d{1,9}(\.\d{1,3})?[MGT]i?$`)
	deviceCountPattern  = regexp.MustCompile(`^[1-9]\d{0,3}$`)
)

func checkResourceQuantity(name, amount string) error {
	var valid bool
	switch {
	case name == "cpu":
		valid = cpuQuantityPattern.MatchString(amount) && roundUpToCores(amount) > 0
	case name == "memory", name == "ephemeral-storage":
		valid = byteQuantityPattern.MatchString(amount)
	case strings.Contains(name, "/"): // a device, such as nvidia.com/gpu
		valid = deviceCountPattern.MatchString(amount)
	}
	if !valid {
		return fmt.Errorf("%s=%s: write resources like cpu=500m,memory=8Gi,ephemeral-storage=50Gi,nvidia.com/gpu=1", name, amount)
	}
	return nil
}

// roundUpToCores rounds a CPU amount, such as "1.5" or "500m" (millicores), up to whole cores. The amount must match
// cpuQuantityPattern.
func roundUpToCores(amount string) int {
	cores, _ := strconv.ParseFloat(strings.Replace(amount, "m", "e-3", 1), 64)
	return int(math.Ceil(cores))
}

func isOnDataVolume(root string) bool {
	return strings.HasPrefix(strings.TrimSuffix(root, ":ro")+"/", kubernetes.DataFolder+"/")
}

// manifestWarnings returns warnings about options that need a custom container image or a change to the
// PodTemplate.
func manifestWarnings(o *upOptions, m kubernetes.Manifests) (text string) {
	for _, root := range o.worker.DataRoots {
		isMounted := m.DataClaim != "" && isOnDataVolume(root)
		if !isMounted && !location.IsURL(root) {
			text += fmt.Sprintf("warning: workers have no volume at %s; --data-claim mounts one at %s\n", root, kubernetes.DataFolder)
		}
	}
	if len(o.worker.AllowCommands) > 0 && o.worker.Programs.Sandbox == "" {
		text += "warning: --allow-command needs a sandbox, which a restricted pod can't make: see docs/guides/kubernetes.md\n"
	}
	return text
}

// postApplyInstructions returns the commands that the user should run after applying the manifests. The `kubectl
// port-forward` command among them has its output discarded, because it reports every closed connection as an
// error.
func postApplyInstructions(o *upOptions, m kubernetes.Manifests) string {
	if !m.Coordinator {
		return fmt.Sprintf(`The pool waits for an operator's token. After kubectl apply, give it one:
  millrace admin token create --role operator --name %[1]s | kubectl create secret generic %[1]s-login --from-file=token=/dev/stdin
`, m.Name)
	}
	return fmt.Sprintf(`After kubectl apply, log in with:
  kubectl rollout status statefulset/%[1]s
  kubectl port-forward service/%[1]s 7400 >/dev/null 2>&1 &
  kubectl exec %[1]s-0 -- millrace admin token create --role operator --name %[2]s | millrace login /dev/stdin --server localhost
`, m.Name, shellQuote(o.ownerName()))
}
