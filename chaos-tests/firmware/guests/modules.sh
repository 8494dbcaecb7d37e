# Kernel modules for an initramfs. The suite `intel` uses this file too.

# Adds the module $2 of the kernel in the folder $1 to `root`, after the modules that it needs.
add_module() {
  local file needed module=${2//-/_}
  file=$(find "$1" -name "${module//_/[-_]}.ko*")
  # Without a file it is built in.
  if test -z "$file" || test -e "root/modules/$module.ko"; then return; fi
  xz -dcf "$file" >"root/modules/$module.ko"
  for needed in $(sed -zn 's/^depends=//p' "root/modules/$module.ko" | tr ',\0' '  '); do add_module "$1" "$needed"; done
  echo "$module.ko" >>root/modules/order
}
