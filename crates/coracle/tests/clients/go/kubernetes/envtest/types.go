// The operator's API: one kind in two versions.

package main

import (
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"sigs.k8s.io/controller-runtime/pkg/conversion"
)

// Timer is version v2, which is stored.
type Timer struct {
	metav1.TypeMeta   `json:",inline"`
	metav1.ObjectMeta `json:"metadata"`
	Seconds           int `json:"seconds,omitempty"`
}

// OldTimer is version v1.
type OldTimer struct {
	metav1.TypeMeta   `json:",inline"`
	metav1.ObjectMeta `json:"metadata"`
	Minutes           int `json:"minutes,omitempty"`
}

// OldTimerList is a list in version v1.
type OldTimerList struct {
	metav1.TypeMeta `json:",inline"`
	metav1.ListMeta `json:"metadata"`
	Items           []OldTimer `json:"items"`
}

func newScheme() *runtime.Scheme {
	v1 := schema.GroupVersion{Group: "example.com", Version: "v1"}
	v2 := schema.GroupVersion{Group: "example.com", Version: "v2"}

	scheme := runtime.NewScheme()
	scheme.AddKnownTypeWithName(v1.WithKind("Timer"), &OldTimer{})
	scheme.AddKnownTypeWithName(v1.WithKind("TimerList"), &OldTimerList{})
	scheme.AddKnownTypes(v2, &Timer{})
	metav1.AddToGroupVersion(scheme, v1)
	metav1.AddToGroupVersion(scheme, v2)
	return scheme
}

// Hub implements conversion.Hub.
func (*Timer) Hub() {}

// ConvertTo implements conversion.Convertible.
func (old *OldTimer) ConvertTo(hub conversion.Hub) error {
	timer := hub.(*Timer)
	timer.ObjectMeta = old.ObjectMeta
	timer.Seconds = old.Minutes * 60
	return nil
}

// ConvertFrom implements conversion.Convertible.
func (old *OldTimer) ConvertFrom(hub conversion.Hub) error {
	timer := hub.(*Timer)
	old.ObjectMeta = timer.ObjectMeta
	old.Minutes = timer.Seconds / 60
	return nil
}

// DeepCopyObject implements runtime.Object.
func (timer *Timer) DeepCopyObject() runtime.Object {
	return &Timer{timer.TypeMeta, *timer.ObjectMeta.DeepCopy(), timer.Seconds}
}

// DeepCopyObject implements runtime.Object.
func (old *OldTimer) DeepCopyObject() runtime.Object {
	return &OldTimer{old.TypeMeta, *old.ObjectMeta.DeepCopy(), old.Minutes}
}

// DeepCopyObject implements runtime.Object.
func (list *OldTimerList) DeepCopyObject() runtime.Object {
	result := &OldTimerList{list.TypeMeta, *list.ListMeta.DeepCopy(), nil}
	for _, item := range list.Items {
		result.Items = append(result.Items, *item.DeepCopyObject().(*OldTimer))
	}
	return result
}
