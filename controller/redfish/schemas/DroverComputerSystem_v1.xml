<?xml version="1.0" encoding="UTF-8"?>
<edmx:Edmx xmlns:edmx="http://docs.oasis-open.org/odata/ns/edmx" Version="4.0">
  <edmx:Reference Uri="http://docs.oasis-open.org/odata/odata/v4.0/errata03/csd01/complete/vocabularies/Org.OData.Core.V1.xml">
    <edmx:Include Namespace="Org.OData.Core.V1" Alias="OData"/>
  </edmx:Reference>
  <edmx:Reference Uri="http://redfish.dmtf.org/schemas/v1/RedfishExtensions_v1.xml">
    <edmx:Include Namespace="RedfishExtensions.v1_0_0" Alias="Redfish"/>
  </edmx:Reference>
  <edmx:Reference Uri="http://redfish.dmtf.org/schemas/v1/Resource_v1.xml">
    <edmx:Include Namespace="Resource"/>
    <edmx:Include Namespace="Resource.v1_0_0"/>
  </edmx:Reference>
  <edmx:Reference Uri="http://redfish.dmtf.org/schemas/v1/ComputerSystem_v1.xml">
    <edmx:Include Namespace="ComputerSystem"/>
    <edmx:Include Namespace="ComputerSystem.v1_0_0"/>
  </edmx:Reference>
  <edmx:DataServices>
    <Schema xmlns="http://docs.oasis-open.org/odata/ns/edm" Namespace="DroverComputerSystem">
      <Annotation Term="Redfish.OwningEntity" String="Drover"/>
      <Action Name="Migrate" IsBound="true">
        <Annotation Term="OData.Description" String="Migrates a running VM to another host, and returns a task."/>
        <Parameter Name="ComputerSystem" Type="ComputerSystem.v1_0_0.OemActions"/>
        <Parameter Name="TargetHost" Type="ComputerSystem.ComputerSystem">
          <Annotation Term="OData.Description" String="A link to the target host. Default: the cluster chooses one."/>
        </Parameter>
        <Parameter Name="MaxDowntimeMilliseconds" Type="Edm.Int64">
          <Annotation Term="OData.Description" String="The limit of the blackout. Default: the migration policy."/>
        </Parameter>
        <Parameter Name="DeadlineSeconds" Type="Edm.Int64">
          <Annotation Term="OData.Description" String="The time after which the migration is aborted, or switches to post-copy. Default: no limit."/>
        </Parameter>
        <Parameter Name="BandwidthMiBPerSecond" Type="Edm.Int64">
          <Annotation Term="OData.Description" String="The limit of the bandwidth; 0 means no limit. Default: the migration policy."/>
        </Parameter>
        <Parameter Name="AllowPostCopy" Type="Edm.Boolean">
          <Annotation Term="OData.Description" String="Whether the VM may run on the target before all of its memory has arrived. Default: the migration policy."/>
        </Parameter>
      </Action>
      <Action Name="Drain" IsBound="true">
        <Annotation Term="OData.Description" String="Cordons a host, migrates all its VMs away, and returns a task."/>
        <Parameter Name="ComputerSystem" Type="ComputerSystem.v1_0_0.OemActions"/>
        <Parameter Name="Reason" Type="Edm.String">
          <Annotation Term="OData.Description" String="The reason, which other users see."/>
        </Parameter>
        <Parameter Name="DeadlineSeconds" Type="Edm.Int64">
          <Annotation Term="OData.Description" String="The time after which the drain fails. Default: 1800."/>
        </Parameter>
        <Parameter Name="OnStuck" Type="DroverComputerSystem.v1_0_0.OnStuck">
          <Annotation Term="OData.Description" String="What happens to a VM that cannot be migrated. Default: Fail."/>
        </Parameter>
      </Action>
      <Action Name="Restore" IsBound="true">
        <Annotation Term="OData.Description" String="Uncordons a host and migrates the drained VMs back. Returns a task unless there are none."/>
        <Parameter Name="ComputerSystem" Type="ComputerSystem.v1_0_0.OemActions"/>
      </Action>
    </Schema>
    <Schema xmlns="http://docs.oasis-open.org/odata/ns/edm" Namespace="DroverComputerSystem.v1_0_0">
      <Annotation Term="Redfish.OwningEntity" String="Drover"/>
      <ComplexType Name="ComputerSystem" BaseType="Resource.OemObject">
        <Annotation Term="OData.AdditionalProperties" Bool="false"/>
        <Annotation Term="OData.Description" String="A VM or a host, as Drover describes it."/>
        <Property Name="State" Type="Edm.String">
          <Annotation Term="OData.Permissions" EnumMember="OData.Permission/Read"/>
          <Annotation Term="OData.Description" String="The state, such as running or failed for a VM, and up or cordoned for a host."/>
        </Property>
        <Property Name="Reason" Type="Edm.String">
          <Annotation Term="OData.Permissions" EnumMember="OData.Permission/Read"/>
          <Annotation Term="OData.Description" String="The reason for the state, if there is one."/>
        </Property>
        <Property Name="Host" Type="Edm.String">
          <Annotation Term="OData.Permissions" EnumMember="OData.Permission/Read"/>
          <Annotation Term="OData.Description" String="The name of the host on which the VM runs."/>
        </Property>
        <Property Name="Labels" Type="Collection(Edm.String)">
          <Annotation Term="OData.Permissions" EnumMember="OData.Permission/Read"/>
          <Annotation Term="OData.Description" String="The labels, such as team=web."/>
        </Property>
      </ComplexType>
      <EnumType Name="OnStuck">
        <Member Name="Fail">
          <Annotation Term="OData.Description" String="The drain fails after all other VMs have migrated."/>
        </Member>
        <Member Name="Wait">
          <Annotation Term="OData.Description" String="The drain tries again until its deadline."/>
        </Member>
        <Member Name="Stop">
          <Annotation Term="OData.Description" String="The guest is shut down, and started again after the drain."/>
        </Member>
      </EnumType>
    </Schema>
  </edmx:DataServices>
</edmx:Edmx>
