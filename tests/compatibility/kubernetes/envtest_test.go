package kubernetes

import (
	"os"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/watch"
	coreclient "k8s.io/client-go/kubernetes/typed/core/v1"
	"sigs.k8s.io/controller-runtime/pkg/envtest"
)

// `go test ./...` runs the environments of several packages at once. Their members all have etcd's
// default name and advertised peer URL, but must stay separate stores.
func TestEnvtestRunsTwoSeparateEnvironments(t *testing.T) {
	environments := []coreclient.ConfigMapInterface{startEnvironment(t), startEnvironment(t)}
	for _, configMaps := range environments {
		list, err := configMaps.List(t.Context(), metav1.ListOptions{})
		require.NoError(t, err)
		require.Empty(t, list.Items)
		options := metav1.ListOptions{ResourceVersion: list.ResourceVersion, TimeoutSeconds: new(int64(timeout.Seconds()))}
		watcher, err := configMaps.Watch(t.Context(), options)
		require.NoError(t, err)

		settings := &corev1.ConfigMap{ObjectMeta: metav1.ObjectMeta{Name: "settings"}}
		_, err = configMaps.Create(t.Context(), settings, metav1.CreateOptions{})
		require.NoError(t, err)
		require.Equal(t, watch.Added, (<-watcher.ResultChan()).Type)
		watcher.Stop()
	}
}

func startEnvironment(t *testing.T) coreclient.ConfigMapInterface {
	environment := &envtest.Environment{ControlPlaneStartTimeout: 3 * time.Minute, ControlPlaneStopTimeout: timeout}
	environment.ControlPlane.Etcd = &envtest.Etcd{Out: os.Stdout, Err: os.Stderr}
	// Without this flag, the API server requires a default route.
	environment.ControlPlane.GetAPIServer().Configure().Set("advertise-address", "192.0.2.1")
	config, err := environment.Start()
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, environment.Stop()) })
	return coreclient.NewForConfigOrDie(config).ConfigMaps("default")
}
